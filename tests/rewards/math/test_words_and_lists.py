"""Ground truths that are words or lists, from a file of rows to the verdicts."""

import json
import random

import pytest

from megarl.config import DataConfig, RewardConfig
from megarl.data.loading import load_problems
from megarl.rewards import reward_named
from megarl.rewards.explanations import explained
from megarl.rewards.math.prose import is_copy
from megarl.rewards.pool import RewardPool
from megarl.rewards.questions import _answer_in
from megarl.rewards.scoring import reference_of
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError

pytestmark = pytest.mark.processes
CITY = ["Mumbai", "Bombay, India"]


@pytest.fixture(scope="module")
def pool():
    with RewardPool(lenient=True, cpu_seconds=20) as pool:
        yield pool


@pytest.fixture
def load(tmp_path):
    def loaded(*rows, reward="math", **data):
        file, problems = tmp_path / "rows.jsonl", []
        file.write_text("".join(json.dumps({"question": "Which?"} | row) + "\n" for row in rows))
        config, section = DataConfig(train=str(file), **data), RewardConfig(name=reward)
        findings = findings_of(lambda: problems.extend(load_problems(config, "train", reward=section)))
        return [problem.as_prompt() for problem in problems], " ".join(finding.message for finding in findings)

    return loaded


def accepted(pool, prompt, responses):
    verdicts = pool.grade([(response, pool.reference(prompt), False) for response in responses])
    verdicts = [pool.unless_restated(verdict, prompt) for verdict in verdicts]
    assert all(verdict.status.value in ("correct", "wrong", "no_answer") for verdict in verdicts)
    return [response for response, verdict in zip(responses, verdicts, strict=True) if verdict.score]


def boxed(answers):
    return [rf"\boxed{{{answer}}}" for answer in answers]


@pytest.mark.parametrize("store", [list, json.dumps, str], ids=["list", "JSON", "Python"])
@pytest.mark.parametrize(
    ("meaning", "items", "right", "wrong"),
    [
        ("any", CITY, [r"\text{mumbai}", "Bombay, India", "Mumbai, Bombay, India"], ["India", "Mumbai or Delhi"]),
        ("any", [2, 0.5], ["2", r"\frac{1}{2}", "[2, 0.5]"], ["3", "2, 3"]),
        ("any", [[1, 2], [3, 4]], ["[1, 2]", "[3,4]"], ["[2, 1]", "1"]),
        ("all", [3, 5], ["3, 5", "5, 3", "[5, 3]", r"\{5, 3\}"], ["3", "3, 5, 7"]),
        ("all", ["red", "blue"], ["blue, red", "['blue', 'red']"], ["red"]),
        ("sequence", [3, 5], ["3, 5", "[3.0, 5]", "(3, 5)", r"v = \langle 3, 5 \rangle"], ["5, 3", "[5, 3]", "3"]),
        ("sequence", [1, 200], ["[1,200]", r"\begin{pmatrix} 1 \\ 200 \end{pmatrix}"], ["1200", "1, 200, 200"]),
        ("sequence", [2, 0.5], [r"\left[\sqrt{4}, \frac12\right]"], [r"\sqrt{5}, \frac12"]),
        ("sequence", ["red", "blue"], [r"\text{red, blue}", "['red', 'blue']"], ["blue, red", "['blue', 'red']"]),
        ("sequence", [[1, 2], [3, 4]], ["[[1, 2], [3, 4]]", "[1, 2], [3, 4]"], ["[3, 4], [1, 2]"]),
    ],
)
def test_a_list_means_what_the_setting_says_however_it_is_stored(pool, load, store, meaning, items, right, wrong):
    (prompt,), _ = load({"answer": store(items)}, list_answer=meaning)
    assert accepted(pool, prompt, boxed([*right, *wrong])) == boxed(right)


def test_the_setting_leaves_a_text_with_commas_whole(pool, load):
    (prompt,), _ = load({"answer": "Paris, France"}, list_answer="any")
    assert accepted(pool, prompt, boxed(["Paris, France", "France"])) == boxed(["Paris, France"])


def test_an_alternative_that_the_problem_shows_is_no_restatement(pool, load):
    (prompt,), _ = load({"question": "Is $x+1$ or $x-1$ larger?", "answer": ["x+1", "first"]}, list_answer="any")
    assert accepted(pool, prompt, boxed(["x+1", "x-1"])) == boxed(["x+1"])


@pytest.mark.parametrize(
    ("meaning", "right", "instruction"),
    [
        (None, ["A, C", "C, A"], "letters of all right options"),
        ("all", ["A, C", "C, A"], "letters of all right options"),
        ("any", ["A, C", "C, A", "A", "C"], "letter of the right option"),
        ("sequence", ["C, A"], "in order"),
    ],
)
def test_the_setting_holds_for_options(pool, load, meaning, right, instruction):
    options = {"options": ["red", "round", "ripe", "raw"]}
    prompts, _ = load(options | {"answer": [2, 0]}, options | {"answer": [0]}, list_answer=meaning)
    assert accepted(pool, prompts[0], boxed(["A, C", "C, A", "A", "C", "B", "A, B"])) == boxed(right)
    assert prompts[0].text == prompts[1].text and instruction in prompts[0].text


def test_a_sum_and_the_preview_read_the_setting(load):
    (prompt,), _ = load({"answer": CITY}, list_answer="any")
    score = reward_named("math + format").slow_verdict
    assert [score(response, reference_of(prompt))["math"] for response in boxed(["Mumbai", "Delhi"])] == [1, 0]
    assert explained("math", prompt) == "Mumbai | Bombay, India (a list: any one item)"


def test_many_lists_are_refused_until_the_setting_is_made(load):
    plain = [{"answer": answer} for answer in ("7", ["7"], "[3, 5]", "[0, 1]", "1, 2")] * 10
    lists = [{"answer": CITY}, {"answer": str(CITY)}]
    assert load(*plain, *lists)[1] == ""
    with pytest.raises(UserError, match="4 of 54 ground truths are lists.*set data.list_answer to any"):
        load(*plain, *lists * 2)
    assert load(*plain, *lists * 2, list_answer="any")[1] == ""
    with pytest.raises(UserError, match="only reward.name=math reads data.list_answer"):
        load(*lists, list_answer="any", reward="math_verify")


@pytest.mark.parametrize(
    ("truth", "copy", "other"),
    [
        ("6th season", r"\text{6th season}", r"\text{7th season}"),
        ("1920s and 1930s", r"\textbf{1920s and 1930s}", r"\text{1920s}"),
        ("AT&T #1", r"\text{AT\&T \#1}", r"\text{AT\&T \#2}"),
        ("54\u00a0Mbit/s", r"\text{54 Mbit/s}", r"\text{45 Mbit/s}"),
        ("(1) Al is a knight (2) Bo lies", r"\text{(1) Al is a knight (2) Bo lies}", r"\text{(1) Al is a knight}"),
        ('"Billy" Corgan', r'\; "Billy" Corgan', '"Bob" Corgan'),
        ("a man with a dog", r"\text{a man with a dog}", "a man with a gun"),
        ("J. Edgar Hoover", r"\text{J. edgar hoover}", r"\text{J. Smith}"),
        ('"Lend a hand!"', r'\text{"Lend a hand!"}', r"\text{Lend a foot!}"),
        ([2.0, 1.32], "[2.0, 1.32]", "[1.32, 2.0]"),
        (["March 3rd", "4th century"], r"\text{4th century}, \text{March 3rd}", r"\text{March 3rd}"),
    ],
)
def test_a_copy_of_the_ground_truth_is_right(pool, load, truth, copy, other):
    (prompt,), _ = load({"answer": truth})
    assert accepted(pool, prompt, boxed([copy, other])) == boxed([copy])


@pytest.mark.parametrize(
    ("truth", "right", "wrong"),
    [
        (
            "No",
            ["3 steps. So the answer is No.", "**Answer:** no", "No, it has 2.", "Hm.\nFalse", "Answer: no, no doubt"],
            ["Answer: Yes", "Answer: no or yes", "Answer: No, or yes", "The answer is no longer 3.", "No idea"],
        ),
        (True, ["The answer is no. Wait, the answer is yes."], ["Final answer: False. Not the answer: True"]),
        ("Mark Twain", ["Answer: Mark Twain", "The answer is mark twain, as 2 say."], ["Answer: Mark Twain or Poe"]),
        ("December 1972", ["So the answer is **December 1972**."], ["Answer: December 1973"]),
        ("5 hours", ["The answer is 5 in all."], ["The answer is 6 hours."]),
        ("xy", ["The answer is as follows:\n$$\nyx\n$$"], ["Answer: $x$"]),
        ([1, 2], ["Answer: 2, 1"], ["Answer: 1"]),
    ],
)
def test_lenient_grading_reads_stated_words(pool, load, truth, right, wrong):
    (prompt,), _ = load({"answer": truth})
    assert accepted(pool, prompt, [*right, *wrong]) == right


@pytest.mark.parametrize(
    ("answer", "truth", "is_equal"),
    [
        (r"\text{Salt and Pepper}", "Salt And Pepper", True),
        ("São Paulo", "são paulo", True),
        ("the case of dr. brown", r"\text{The Case Of Dr. Brown}", True),
        ("JOHN SMITH, 1ST EARL OF KENT", "John Smith, 1st Earl of Kent", True),
        ("Москва", "МОСКВА", True),
        ("3 may 2001", "3 May 2001", True),
        ("Area = x + 1", "area = X + 1", False),
        (r"\Delta + 1", r"\delta + 1", False),
        ("CoCl2", "COCl2", False),
    ],
)
def test_words_match_in_any_letter_case_but_symbols_do_not(answer, truth, is_equal):
    assert is_copy(answer, truth) == is_copy(truth.removeprefix(r"\text{").rstrip("}"), answer) == is_equal


ANSWERS = [
    *("5", "7", "-1", "-1 + i", "6", r"6\sqrt{2}", r"\frac{1}{3}", r"9 \text{ cm}", "(1, 2)", "(3, 4)", "2, 8", "x^2"),
    *("Paris", "London", "Yes", "No", "December 1972", "Mark Twain", "B", "C"),
]
MENTIONS = [
    *("Answer: {}", "The answer is {}.", "**Final answer:** {}", "<answer>{}</answer>", "{}", "${}$", r"\[{}\]"),
    *(r"\[\text{{{}}}\]", "so x = {}", "It might be {}.", r"\boxed{{{}}}", "({})"),
]
JOINTS = ["\n", "\n\n", " ", " or ", " because ", ", not ", " No, wait. ", "</think>"]


@pytest.mark.parametrize("text", ["Which?", "Which?\nA. 6\nB. Oslo\nC. Rome"])
def test_a_response_has_one_answer_whatever_the_ground_truth(pool, load, text):
    prompts, _ = load(*({"question": text, "answer": truth} for truth in ANSWERS))
    generator, accepted_any = random.Random(0), 0
    for _ in range(150):
        pair = generator.sample(range(len(ANSWERS)), 2)
        response = generator.choice(JOINTS).join(generator.choice(MENTIONS).format(ANSWERS[i]) for i in pair)
        assert len({_answer_in(response, prompt, lenient=True) for prompt in prompts}) == 1, response
        verdicts = pool.grade([(response, pool.reference(prompts[i]), False) for i in pair])
        assert not all(verdict.score for verdict in verdicts), response
        accepted_any += any(verdict.score for verdict in verdicts)
    assert accepted_any > 75
