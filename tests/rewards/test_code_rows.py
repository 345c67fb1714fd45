"""The code reward on rows in the layouts of published sets. The problems are our own."""

import base64
import importlib.util
import json
import os
import pickle
import shlex
import shutil
import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

import pyarrow.parquet
import pytest

from megarl.commands import doctor
from megarl.config import load_config, parse_config
from megarl.config.reward import CodeConfig
from megarl.data.checked import CheckedData
from megarl.data.problems import Problem, Problems
from megarl.data.tasks import load_tasks
from megarl.loop.preflight import check_reward
from megarl.rewards.code import program_in, scorer
from megarl.rewards.code.cases import tests_of as read_tests
from megarl.rewards.code.compare import prints, returns
from megarl.rewards.code.sandbox import Sandbox
from megarl.rewards.pool import Group
from megarl.rewards.scoring import Batch, Completion
from megarl.rollout.task import reward_pool
from megarl.run.checked_run import CheckedRun
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import HarmfulFinding, accepting, collecting, findings_of

pytestmark = [pytest.mark.processes, pytest.mark.needs("bwrap")]

# With + for *, each is right for 2 and wrong for 3.
FUNCTION, SCRIPT = "def double(x):\n    return 2 * x", "print(2 * int(input()))"
METHOD = "class Solution:\n    def double(self, x):\n        return 2 * x"
EASY, HARD = "assert double(2) == 4", "assert double(3) == 6"
TWO, THREE = {"input": "2", "output": "4"}, {"input": "3", "output": "6"}
THREE_OF_PREFIX = "def three():\n    return 3\n"
CALLED = {"testtype": "functional"}
UNITTEST = (
    "import unittest\nclass Doubling(unittest.TestCase):\n    def test_it(self): self.assertEqual(double(3), 6)\n"
)
PARAMETRIZED = "import pytest\n@pytest.mark.parametrize('x', [2, 3])\ndef test_it(x): assert double(x) == x + x\n"
HUMAN_EVAL = {
    "prompt": 'from math import floor\n\ndef half(x):\n    return floor(x / 2)\n\ndef double(x):\n    """Undo."""\n',
    "test": "def check(candidate):\n    assert half(candidate(3)) == 3",
    "entry_point": "double",
}


def problem(row, number=1):
    return Problem(f"rows:{number}", row.get("question", "Double it."), "", "rows", row=row)


def compressed(value):
    return base64.b64encode(zlib.compress(pickle.dumps(value))).decode()


def fenced(*blocks):
    return "\nAlso:\n".join(f"```python\n{block}\n```" for block in blocks)


@pytest.fixture(scope="module")
def python():
    """reward.code.python: the default if that has pytest, else a virtual environment with a copy of ours."""
    sandbox = Sandbox()
    if not sandbox.run({"program": "import pytest"}).failure:
        yield None
        return
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        subprocess.run([sandbox.python, "-m", "venv", "--without-pip", folder], check=True)
        (packages,) = Path(folder).glob("lib/*/site-packages")
        for name in ("pytest", "_pytest", "pluggy", "iniconfig", "packaging", "pygments"):
            shutil.copytree(Path(importlib.util.find_spec(name).origin).parent, packages / name)
        shutil.copy(importlib.util.find_spec("py").origin, packages)
        yield f"{folder}/bin/python"


@pytest.fixture(scope="module")
def grade(python):
    score = scorer({"code": CodeConfig(python=python).model_dump()}).score
    return lambda response, row: score(Batch(problem(row).as_prompt(), [Completion(response)]))[0]


def tells_right_from_wrong(grade, response, row):
    scores = [grade(one, row) for one in (response, response.replace("2 * ", "2 + "))]
    assert [score.value for score in scores] == [1, 0], scores


LAYOUTS = {
    "HumanEval": (FUNCTION, HUMAN_EVAL),
    "HumanEval, a body": ("    y = 2 * x\n    return floor(y)", HUMAN_EVAL),
    "HumanEval, a body without indentation": (fenced("return 2 * x"), HUMAN_EVAL),
    "HumanEval, a helper named check": ("def check(x): return 2 * x\ndef double(x): return check(x)", HUMAN_EVAL),
    "EvalPlus": (
        FUNCTION,
        {"test_list": [EASY], "test": "def same(a, b): assert a == b\nfor x in (2, 3): same(double(x), x + x)"},
    ),
    "MBPP, set-up": (
        FUNCTION,
        {
            "test_imports": ["import cmath"],
            "test_setup_code": "y = double(3)\r\n",
            "test_list": ["assert cmath.isclose(y, 6)"],
        },
    ),
    "MBPP, challenge": (FUNCTION, {"test_list": [EASY], "challenge_test_list": [HARD]}),
    "APPS": (SCRIPT, {"input_output": json.dumps({"inputs": ["2", "3"], "outputs": ["4", "6"]})}),
    "CodeContests": (
        SCRIPT,
        {
            "public_tests": {"input": ["2"], "output": ["4"]},
            "private_tests": {"input": [], "output": []},
            "generated_tests": {"input": ["3"], "output": ["6"]},
        },
    ),
    "LiveCodeBench": (
        METHOD,
        {
            "public_test_cases": json.dumps([TWO | CALLED]),
            "private_test_cases": compressed(json.dumps([THREE | CALLED])),
            "metadata": '{"func_name": "double"}',
        },
    ),
    "LiveCodeBench, stdin": (SCRIPT, {"tests": [THREE | {"testtype": "stdin"}], "metadata": {"func_name": None}}),
    "LiveCodeBench, starter code": (METHOD, {"tests": [THREE | CALLED], "starter_code": METHOD.partition("return")[0]}),
    "DeepCoder": (METHOD, {"ground_truth": json.dumps([THREE | CALLED | {"metadata": {"func_name": "double"}}])}),
    "DeepCoder, code as JSON": (FUNCTION, {"ground_truth": json.dumps(HARD)}),
    "DeepCoder, LeetCode": (FUNCTION, {"tests": {"functional": HARD}}),
    "open-r1": (SCRIPT, {"verification_info": {"language": "python", "test_cases": [TWO, THREE]}}),
    "KodCode": (FUNCTION, {"test": f"from solution import double\ndef test_it(): {HARD}"}),
    "KodCode, with a copy": (FUNCTION, {"test": f"{FUNCTION}\n{HARD}", "test_info": [{"function_name": "double"}]}),
    "a copy of the solution": (FUNCTION, {"test": f"{FUNCTION}\n{HARD}", "solution": FUNCTION}),
    "KodCode, online judge": (SCRIPT, {"test": str({"stdin": ["3"], "stdout": ["6"]})}),
    "LeetCodeDataset": (
        METHOD.replace("* x", "* pow(x.value, 1, 7)"),
        {
            "prompt": "from math import *\nclass Box:\n    value = 3",
            "test": "def check(candidate): assert candidate(x=Box()) == 6",
            "entry_point": "Solution().double",
        },
    ),
    "DeepCoder, linked lists": (
        "class Solution:\n    def double(self, head: Optional[ListNode]):\n        return ListNode(2 * head.next.val)",
        {"tests": {"functional": "assert is_same_list(Solution().double(list_node([1, 3])), list_node([6]))"}},
    ),
    "DeepCoder, trees": (
        METHOD.replace("2 * x", "TreeNode(1, None, TreeNode(2 * x.right.left.val))"),
        {"tests": "assert is_same_tree(Solution().double(tree_node([1, None, 2, 3])), tree_node([1, None, 6]))"},
    ),
    "Guru": (METHOD, {"tests": "assert Solution().double(three()) == 6", "extra_info": {"prefix": THREE_OF_PREFIX}}),
    "Skywork-OR1": (
        METHOD,
        {
            "ground_truth": {
                "import_prefix": THREE_OF_PREFIX,
                "test_code": "def check(candidate):\n    assert candidate(three()) == 6",
                "entry_point": "Solution().double",
            }
        },
    ),
    "Skywork-OR1, asserts": (FUNCTION, {"ground_truth": json.dumps({"assert_case": [EASY, HARD]})}),
    "Dolci": (FUNCTION, {"ground_truth": [json.dumps([EASY, HARD])]}),
    "open-r1, Codeforces": (SCRIPT, {"official_tests": [TWO, THREE]}),
}


def test_a_helper_of_leetcode_is_not_supplied_where_it_is_the_task(grade):
    assert grade("pass", {"tests": "assert is_same_tree(None, None)"}).value == 0


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_row_is_read_as_it_is_published(grade, layout):
    tells_right_from_wrong(grade, *LAYOUTS[layout])


@pytest.mark.parametrize(
    "tests",
    [
        UNITTEST,
        UNITTEST + "if __name__ == '__main__':\n    unittest.main()",
        UNITTEST + "unittest.main(exit=False)",
        UNITTEST + "    @unittest.skip('later')\n    def test_more(self): self.fail()",
        UNITTEST + "    def test_it(self): pass",
        UNITTEST.replace(": self", ":\n        with self.subTest(): self"),
        UNITTEST.replace(": self", ":\n        with self.subTest(): self") + "def test_more(tmp_path): pass",
        UNITTEST + "def test_more(tmp_path): pass",
        PARAMETRIZED + "import sys\nsys.exit(pytest.main([__file__]))",
        PARAMETRIZED + "@pytest.mark.xfail\ndef test_a(): assert 0\n@pytest.mark.skip\ndef test_b(): assert 0",
        "import pytest\n@pytest.fixture\ndef y(): return double(3)\nasync def test_it(y, capsys): assert y == 6",
        "import pytest\ndef test_it():\n    with pytest.raises(ZeroDivisionError): 1 / (double(3) - 6)",
        f"class TestIt:\n    def test_it(self): {HARD}",
        f"async def test_it(): {HARD}",
        f"def test_it(x=1): {HARD}",
        f"def test_it(): {HARD}\ndef test_it(): pass",
        f"def test_it(): {HARD}\nlisted = [test_it]",
        f"def test_it(): {HARD}\ntry: test_it()\nexcept AssertionError: print('failed')",
        f"if True:\n    def test_it(): {HARD}",
        "def test_one(x): assert double(x) == 6\ndef main(): test_one(3)",
    ],
)
def test_every_test_of_a_row_runs(grade, tests):
    tells_right_from_wrong(grade, FUNCTION + "\ndef test_of_the_response(): assert 0", {"tests": f"{EASY}\n{tests}"})


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"tests": f"{EASY}\ndef test_it(x): assert x"}, "its argument x is no fixture"),
        ({"tests": f"{EASY}\ndef test_a():\n    def test_b(): {HARD}"}, "test_b of its tests, which is inside test_a"),
        ({"tests": f"def test_it():\n    yield\n    {HARD}"}, "test_it of its tests, which is a generator"),
        ({"tests": [THREE | CALLED]}, "names the function"),
        ({"tests": [TWO | {"fn_name": "a"}, THREE | {"fn_name": "b"}]}, "mix a and b"),
        ({"tests": [TWO | {"testtype": "stdin"}, THREE | CALLED]}, "mix functional and stdin"),
        ({"tests": [{"input": "x = 3", "output": "6"}], "entry_point": "Solution().double"}, "is no JSON value"),
        ({"tests": compressed([THREE])}, "a pickle is never loaded"),
        (HUMAN_EVAL | {"plus_input": [[4]]}, "plus_input has no outputs"),
    ],
)
def test_a_row_is_refused_if_one_of_its_tests_would_not_run(row, words):
    with pytest.raises(ValueError, match=words):
        read_tests(problem(row).as_prompt(), None)


@pytest.mark.parametrize("tests", [UNITTEST, PARAMETRIZED.replace("x + x", "pytest.approx(x + x)")])
@pytest.mark.parametrize(
    "body",
    [
        "raise unittest.SkipTest",
        "pytest.exit('done', 0)",
        "import absent_library",
        "return type('Any', (), {'__eq__': lambda *_: True})()",
    ],
)
def test_a_program_escapes_no_framework(grade, tests, body):
    assert grade(f"def double(x):\n    if x == 2: return 4\n    {body}", {"tests": tests}).value == 0


@pytest.mark.parametrize(
    "row",
    [
        {"tests": HARD, "prompt": FUNCTION},
        HUMAN_EVAL | {"prompt": HUMAN_EVAL["prompt"] + "    return 2 * x"},
        {"tests": "assert gcd(4, 6) == 2"},
        {"tests": "assert Counter('aa')['a'] == 2"},
        {"tests": {"fn_name": "gcd", "inputs": [[4, 6]], "outputs": [2]}},
    ],
)
def test_neither_the_prompt_nor_an_implicit_import_solves_the_problem(grade, row):
    assert grade("def other(): gcd", row).value == 0


@pytest.mark.parametrize(
    "row",
    [
        {"tests": f"{EASY}\ndef test_it():\n    import absent_thing"},
        {"tests": f"import pytest\ndef test_it():\n    pytest.importorskip('absent_thing')\n    {HARD}"},
        {"tests": f"from solution import double\nopen('absent_thing')\n{HARD}"},
        {"test_list": [HARD], "test_setup_code": "x = int('absent_thing')"},
        {"tests": UNITTEST + "    def setUp(self): open('absent_thing')"},
        {"tests": PARAMETRIZED + "@pytest.fixture\ndef data(): open('absent_thing')\ndef test_more(data): pass"},
        HUMAN_EVAL | {"prompt": "import absent_thing\n" + HUMAN_EVAL["prompt"]},
    ],
)
def test_a_failure_of_the_tests_own_setup_is_an_error(grade, row):
    score = grade(FUNCTION, row)
    assert score.value is None and "absent_thing" in score.error


@pytest.mark.parametrize("program", ["pass", "def save(): pass"])
def test_setup_that_fails_because_of_the_program_is_wrong(grade, program):
    tests = "try: save()\nexcept Exception: pass\nfile = open('saved')\nassert file.read()"
    assert grade(program, {"tests": tests}).value == 0


@pytest.mark.parametrize(
    ("right", "tests"),
    [
        (METHOD, f"{METHOD}\ndef test_it(): assert Solution().double(3) == 6"),
        (FUNCTION, f"{FUNCTION}\ndef unused(): other()\n{HARD}"),
        (f"{FUNCTION}\nother = 1", f"from solution import other\n{FUNCTION}\n{HARD}"),
        (FUNCTION, f"{METHOD}\nassert double(3) == Solution().double(3)"),
    ],
)
def test_a_copy_in_the_tests_does_not_solve_the_problem(grade, right, tests):
    row = {"test": tests, "test_info": [{"function_name": "double"}]}
    tells_right_from_wrong(grade, right, row)
    assert grade("pass", row).value == 0


@pytest.mark.parametrize(
    ("program", "tests", "question"),
    [
        ("pass", "y = max([])\nassert y is None", ""),
        (FUNCTION, f"y = max([])\n{HARD}", "Write `max` and `double`."),
        ("pass", "text = open('out.txt').read()\nassert text", ""),
        (FUNCTION, f"open('/tmp/out.txt')\n{HARD}", "Also write out.txt."),
        ("class Absent: pass\ntable = Absent()", "y = table[0]\nassert y", ""),
        ("flag = True", "y = 1 / (not flag)\nassert y", ""),
    ],
)
def test_a_failure_that_a_program_could_avoid_is_no_error(grade, program, tests, question):
    assert grade(program, {"tests": tests, "question": question}).value == 0


@pytest.mark.parametrize(
    "tests",
    [
        UNITTEST + "    def test_easy(self): pass\nskip = 1\nprint(skip)",
        UNITTEST + "    def test_easy(self): pass\n    def helper(self): self.reader.skip()",
        UNITTEST.replace("    def", "    @unittest.skipIf(False, '')\n    def") + "    def test_easy(self): pass",
        PARAMETRIZED + "skip = 1\nprint(skip)",
        PARAMETRIZED.replace("def ", "@pytest.mark.skipif(False, reason='')\ndef "),
    ],
)
def test_only_the_tests_may_skip(grade, tests):
    score = grade("def double(x):\n    if x == 2: return 4\n    raise unittest.SkipTest", {"tests": tests})
    assert score.value == 0 and "skipped" in score.extra["failure"]


@pytest.mark.parametrize("example", ["data = load('a')", "data = open('a')", "from yours import load"])
def test_an_example_in_the_prompt_may_fail(grade, example):
    prompt = "Complete this:\n" + fenced(f"{example}\n{HUMAN_EVAL['prompt']}")
    tells_right_from_wrong(grade, FUNCTION, HUMAN_EVAL | {"prompt": prompt})


@pytest.mark.parametrize("test", [HARD, f"def test_it(tmp_path): {HARD}"])
def test_an_imported_program_gets_only_what_it_lacks_from_the_tests(grade, test):
    tests = f"from solution import double\nclass Box(int): pass\nown = abs = None\n{test}"
    tells_right_from_wrong(grade, "own = int\ndef double(x): return 2 * Box(own(abs(x)))", {"tests": tests})


@pytest.mark.parametrize(
    ("tests", "blocks"),
    [
        ([THREE], [f"def main():\n    {SCRIPT}", "if __name__ == '__main__':\n    main()", "print(1)"]),
        ([THREE], [f"def main():\n    {SCRIPT}\nmain()", "if __name__ == '__main__':\n    main()"]),
        ([THREE], ["def read(): return int(input())", FUNCTION, "print(double(read()))"]),
        ([THREE], ["print(double(int(input())))", FUNCTION]),
        (HARD, ["def double(x): return twice(x)", "ONE = 1\ndef twice(x): return 2 * x * ONE\ny = double(1)"]),
        ([THREE], ["x = int(input())\nprint(2 * x)", "x = int(input())  # reads"]),
        ([THREE], [f"{SCRIPT}\nprint('debug')", SCRIPT]),
        (HARD, [FUNCTION, "def double(x):"]),
        (HARD, [FUNCTION, "def double(x):\n    ..."]),
    ],
)
def test_later_blocks_may_complete_or_quote_the_program(grade, tests, blocks):
    tells_right_from_wrong(grade, fenced(*blocks), {"tests": tests})


DEEP = "sys.setrecursionlimit(10**6)\n@lru_cache(None)\ndef depth(n): return n and 1 + depth(n - 1)\n"


@pytest.mark.parametrize(
    ("program", "given", "expected"),
    [
        (DEEP + "print(depth(100_000))", "", "100000"),
        ("import threading\nthreading.stack_size(1 << 30)\nthreading.Thread(target=print, args=[1]).start()", "", "1"),
        ("words: List[str] = sys.stdin.read().split('\\n')\nprint(len(words[0]))", "ab\r\nc", "2"),
        ("print(len(str(10**5000)), 1 / 3)", "", "5001 0.333333333"),
        ("def merge(x): return x[1]", [{"1": 5}], 5),
        ("def merge(x): return x['1']", [{"1": 5}], 5),
        ("from heapq import *\nclass Solution:\n    def merge(self): return 0.1 + 0.2", [], 0.3),
        pytest.param("def merge(x): return x + 1", ["LONG"], "LONGER", id="5000 digits"),
    ],
)
def test_programs_run_as_in_the_harnesses_of_contests(grade, program, given, expected):
    tests = json.dumps({"fn_name": "merge" * ("merge" in program), "inputs": [given], "outputs": [expected]})
    score = grade(program, {"tests": tests.replace('"LONG"', "9" * 5000).replace('"LONGER"', "1" + "0" * 5000)})
    assert score.value == 1, score


def test_a_function_may_return_the_values_of_numpy(grade):
    if grade("import numpy", {"tests": "assert numpy"}).value == 0:
        pytest.skip("the sandbox's Python has no numpy")
    tests = {"fn_name": "double", "inputs": [[3]], "outputs": [{"3": [6, [0, 1]]}]}
    program = "def double(x): return {np.int64(x): (np.int64(2 * x), np.arange(2))}"
    tells_right_from_wrong(grade, program, {"tests": tests})


@pytest.mark.parametrize(
    ("output", "expected", "same"),
    [
        ("0.5", "0.500000000", True),
        ("0.333334", "0.333333", True),
        ("0.33334", "0.33333", False),
        ("1e-09", "0.000", True),
        ("1000000001", "1000000000.0", True),
        ("1000000500", "1000000000.0", True),
        ("1000002000", "1000000000.0", False),
        ("2.0", "2", True),
        ("2.0000001", "2", False),
        ("1000000001", "1000000000", False),
        ("1e+18", "1000000000000000001", False),
        ("007", "7", False),
        ("NaN", "0.5", False),
        ("1.0", "1e+999", False),
        ("0.5 1", "0.5", False),
    ],
)
def test_decimals_have_a_tolerance_and_integers_have_none(output, expected, same):
    assert prints(f"x {output}", f"x  {expected}\n", 1e-6) == same
    assert returns(f"[{output}]", [[json.loads(expected)]], 1e-6) == same


@pytest.mark.parametrize(("tolerance", "output", "value"), [(0.01, "0.505", 1), (0, "0.5000001", 0), (0, "0.50", 1)])
def test_the_tolerance_can_be_set(tolerance, output, value):
    batch = Batch(problem({"tests": [{"input": "", "output": "0.5"}]}).as_prompt(), [Completion(f"print({output!r})")])
    assert scorer({"code": CodeConfig(tolerance=tolerance).model_dump()}).score(batch)[0].value == value


@pytest.mark.parametrize(
    ("tests", "blocks", "chosen"),
    [
        (HARD, [FUNCTION, "print(double(4))"], [0]),
        (HARD, [FUNCTION, "from solution import double\ndef test_it(): assert double(1)", ">>> double(1)"], [0]),
        (HARD, [FUNCTION, "def double(x): return x +"], [1]),
        (HARD, ["from cmath import e", "def double(x): return e", "double(1)"], [0, 1]),
        ([THREE | {"fn_name": "double"}], [METHOD, FUNCTION], [1]),
        ([THREE], [SCRIPT, "3", "print(2 * 3)"], [0]),
        ([THREE], [FUNCTION, "print(double(int(input())))"], [0, 1]),
        ([THREE], [SCRIPT, "print(input())"], [1]),
    ],
)
def test_a_usage_example_is_not_the_program(tests, blocks, chosen):
    starter = read_tests(problem({"tests": tests}).as_prompt(), None).starter
    assert program_in(fenced(*blocks), starter).split() == " ".join(blocks[place] for place in chosen).split()


def code_config(**code):
    sections = {"reward": {"name": "code", "code": code}, "schedule": {"prompts_per_step": 1}}
    return parse_config({"model": {"path": "m"}, "data": {"train": "arithmetic"}} | sections)


def problems_of(rows):
    return Problems(problem(row, number) for number, row in enumerate(rows, 1))


def checked(rows, **code):
    return findings_of(lambda: check_reward(code_config(**code), "train", {"train": problems_of(rows)}))


GOOD = {"tests": HARD, "solutions": json.dumps(["print 'old'", "from fractions import old; old()", FUNCTION])}
LACKING, UNSOLVED = {"tests": f"import absent_library\n{HARD}"}, {"tests": "assert double(3) == 7", "code": FUNCTION}


def test_the_check_before_the_run_reports_counts_and_the_commonest_cause():
    with accepting([Harmful.FAULTY_TESTS]):
        found, *_ = checked([LACKING, GOOD, UNSOLVED, {"tests": "assert 1", "solution": "In prose."}, GOOD, LACKING])
    assert found.verdict == "warning"
    assert "2 of 3 reference solutions pass, an empty attempt passes 1, and the tests of 2 can't run" in found.message
    assert "(2, first in rows:1)" in found.message and "'absent_library'; install it" in found.message


def test_a_missing_module_is_found_outside_the_sample():
    found, _ = checked([GOOD] * 50 + [LACKING], check_rows=1)
    assert "2 of 51 rows" in found.message and "first in rows:51" in found.message


def test_a_set_whose_solutions_mostly_fail_is_refused():
    with pytest.raises(HarmfulFinding, match="its solution fails: AssertionError.*faulty_tests"):
        checked([UNSOLVED])
    assert checked([UNSOLVED], check_rows=0) == []


def test_rows_with_unusable_tests_are_skipped_and_listed_also_outside_the_sample():
    vacuous, plain = {"tests": "assert 1"}, {"tests": HARD}
    rows = [plain] * 8 + [vacuous, LACKING, vacuous, plain | {"generated_checker": "print(1)"}]
    config, problems = code_config(check_rows=10), problems_of(rows)
    with collecting() as findings:
        tested = check_reward(config, "train", {"train": problems})
    counts, dropped = findings
    assert "an empty attempt passes 1," in counts.message and "4 of 12 rows" in dropped.message
    assert [row.row for row in tested.skipped] == [f"rows:{number}" for number in (9, 10, 11, 12)]
    with pytest.raises(HarmfulFinding, match="4 of 12 rows of data.eval"):
        check_reward(config, "eval", {"eval": problems_of(rows)})


def test_an_empty_program_is_tried_on_every_evaluation_row():
    problems = problems_of([{"tests": HARD}] * 5 + [{"tests": "assert 1"}] + [{"tests": HARD}] * 6)
    with collecting() as findings, accepting([Harmful.FAULTY_TESTS]):
        check_reward(code_config(check_rows=1), "eval", {"eval": problems})
    counts, unusable, *_ = findings
    assert "an empty attempt passes 0" in counts.message and "1 of 12 rows of data.eval" in unusable.message


def test_doctor_lists_the_faulty_rows_of_all_and_its_advice_leaves_them_out():
    config, problems = code_config(check_rows=0), problems_of([GOOD, {"tests": "assert 1"}, GOOD, UNSOLVED])
    data = CheckedData({"train": problems}, {})
    assert doctor._validation(CheckedRun(config, data), None) == {}
    finding = doctor._validation(CheckedRun(config, data), sys.maxsize)["tasks"]
    assert finding.message.splitlines()[1:] == [
        "rows:2 (data.train): a program that does nothing passes",
        "rows:4 (data.train): its solution fails: AssertionError",
    ]
    skipped = json.loads(shlex.split(finding.fix)[-1].removeprefix("schedule.skip_prompts="))
    config = config.model_copy(update={"schedule": config.schedule.model_copy(update={"skip_prompts": skipped})})
    finding = doctor._validation(CheckedRun(config, data), sys.maxsize)["tasks"]
    assert finding.verdict == "ok" and "2 of 2 reference solutions pass" in finding.message


@pytest.mark.full
def test_a_row_of_100_mb_is_loaded_checked_and_graded_with_the_default_limits(tmp_path):
    cases = [{"input": f"{'1 ' * 2_000_000}{number}", "output": str(2_000_000 + number)} for number in range(25)]
    program, file = "print(sum(map(int, input().split())))", tmp_path / "rows.parquet"
    row = {"problem": "Add the numbers.", "tests": json.dumps(cases), "solution": program}
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([row]), file)
    config = load_config("qwen3_4b_code", [f"data.train={file}", "tasks={}", f"run.dir={tmp_path}/run"])
    problems = load_tasks(config, "train")
    (counts,) = findings_of(lambda: check_reward(config, "train", problems))
    assert "1 of 1 reference solutions pass" in counts.message and len(row["tests"]) > 10**8
    group = Group(problems["train"][0].as_prompt(), 2)
    with reward_pool(config.reward) as pool:
        verdicts = [pool.submit(group, i, Completion(text)) for i, text in enumerate([program, "print(2000000)"])]
        right, wrong = (verdict.result() for verdict in verdicts)
    assert (right.score, right.extra, wrong.score, wrong.extra["failure"]) == (1, {}, 0, "test 2: wrong output")
    assert len(wrong.extra["feedback"]) < 1000


def test_tests_that_the_key_leaves_out_are_named():
    row = LAYOUTS["CodeContests"][1] | {"solutions": {"language": [1, 3], "solution": ["raw_input()", SCRIPT]}}
    unused, counts = checked([row], tests_key="public_tests")
    assert "doesn't use the column generated_tests" in unused.message
    assert counts.verdict == "note" and "1 of 1 reference solutions pass" in counts.message


@pytest.mark.full
def test_the_benchmarks_run(tmp_path):
    def output(script, *arguments):
        return subprocess.check_output(
            [sys.executable, Path(__file__).parents[2] / "tools/bench" / script, *arguments], text=True
        )

    (file := tmp_path / "rows.jsonl").write_text(json.dumps(HUMAN_EVAL | {"canonical_solution": "    return 2 * x"}))
    assert "reference 1/1, empty 0/1, stubbed 0/1" in output("code_sets.py", file)
    assert "with large ones" in output("large_rows.py", "--mib=1", "--responses=2", "--rounds=1", "--program=right")
    assert "2 function cases" in output("code_speed.py", "--cases=2", "--rounds=1")
