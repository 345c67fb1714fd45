"""Ground truths mean what their authors meant: ranges, a spreadsheet's cells, and lists however they are stored."""

import pytest

from megarl.data.columns import answer_text
from megarl.data.problems import Problem
from megarl.rewards.pool import RewardPool
from megarl.rewards.references import report_unmatchable
from megarl.runtime.messages.terminal import HarmfulFinding

CASES = [  # the stored value, right answers, wrong answers
    ("110-130", ["110 – 130", r"110\text{ to }130", "110--130"], ["140-160", "-20", "130-110"]),
    ("110 to 130", ["110-130"], ["130 to 110", "100 to 143"]),
    ("10-20 years", [r"10-20\text{ years}", "10-20"], [r"30-40\text{ years}", r"10-20\text{ days}", "-10"]),
    ("10-20 m", [r"10-20\text{ m}"], [r"20-30\text{ m}"]),
    ("10%-20%", [r"10-20\%"], [r"30\%-40\%", "-0.1"]),
    ("1,000-2,000", ["1000-2000"], ["3,000-4,000"]),
    ("1.5-2.5", ["1.50-2.50"], ["2-3"]),
    ("1-2, 5-6", ["5-6, 1-2"], ["2-3, 6-7"]),
    ("555-123-4567", [], ["556-124-4567"]),
    ("3-2i", ["-2i+3"], ["3+2i"]),
    ("2^{10}-1", ["1023"], []),
    ("$(45.10)", ["-45.1"], ["45.10"]),
    ("($1,200.50)", ["-1200.5"], ["1200.5"]),
    ("(12.5%)", [r"-12.5\%"], [r"12.5\%"]),
    ("$(45.10)$", ["45.1"], ["-45.1"]),
    (0.1 + 0.2, ["0.3"], ["0.30001"]),
    *((form, ["True, False"], ["False, True"]) for form in ([True, False], "[true, false]")),
    ("45-", ["-45"], ["45"]),
    ("$ -", ["0"], ["1"]),
    ("1.234.567", ["1234567"], ["1.234"]),
    ("1'234.5", ["1234.5"], ["1"]),
    ("1 234,5", ["1234.5"], ["12345"]),
    ("1,20,000", ["120000"], ["1, 20"]),
    ("1,20,300", ["1,20,300"], ["120300"]),
    *((form, ["7"], ["8"]) for form in (["7"], "['7']", '["7"]', "'7'", [["7"]], '[["7"]]', "('7',)", "'007")),
    *((form, ["0.5"], ["2"]) for form in ([r"\frac{1}{2}"], r'["\\frac{1}{2}"]', r"['\frac{1}{2}']")),
    *((form, [r"\sqrt{2}"], ["2"]) for form in (["√2"], r'["\u221a2"]')),
    *((form, ["x, y", "['x', 'y']"], ["x"]) for form in (["x", "y"], "['x', 'y']", "['x' 'y']")),
    *((form, ["1, 2, 3", "[1,2,3]"], ["[3,2,1]", "1, 2"]) for form in ([1, 2, 3], "[1, 2, 3]")),
    *((form, ["[3,5]"], ["[5,3]"]) for form in ([3, 5], "[3, 5]")),
    ("[3, 5]", [], ["3, 5"]),
    *((form, ["[['a'],['b']]"], ["[['b'],['a']]"]) for form in ([["a"], ["b"]], "[['a'], ['b']]")),
    *((form, ["True", r"\text{Yes}"], ["No", "False"]) for form in (True, "TRUE", "Yes")),
    (r"\mathbb{Z}/2\mathbb{Z}", [r"\mathbb Z/2\mathbb Z"], [r"\mathbb Z/3\mathbb Z"]),
    ("1.6 x 10^-19 C", [r"1.6\times10^{-19}\text{ C}"], [r"1.6\times10^{-19}\text{ J}"]),
]


@pytest.fixture(scope="module")
def pool():
    with RewardPool() as pool:
        yield pool


@pytest.mark.processes
@pytest.mark.parametrize(("stored", "right", "wrong"), CASES, ids=lambda value: str(value)[:20])
def test_a_ground_truth_matches_what_it_means(pool, stored, right, wrong):
    reference = pool.reference(Problem("rows:1", "?", answer_text(stored), "rows", ground_truth=stored).as_prompt())
    verdicts = pool.grade([(rf"\boxed{{{answer}}}", reference, False) for answer in [*right, *wrong]])
    assert [verdict.status.value for verdict in verdicts] == ["correct"] * len(right) + ["wrong"] * len(wrong)


def warnings_for(*answers, reward="math"):
    problems = [Problem(f"rows:{number}", "?", answer, "rows") for number, answer in enumerate(answers, 1)]
    return " ".join(report_unmatchable(reward, "train", problems))


@pytest.mark.parametrize(
    ("cell", "words"),
    [
        ("(7)", "write -7"),
        ("(1,200)", "write -1,200"),
        ("1,20,300", "write 120300"),
        ("1.234", "if it means 1234"),
        ("2-Jan", "turned into a date"),
        ("0.5, 1/2", "spellings of one answer"),
    ],
)
def test_an_ambiguous_cell_is_named(cell, words):
    if "spellings" not in words:  # a verbatim copy matches those
        with pytest.raises(HarmfulFinding, match="^rows:3 .*ambiguous_answers"):
            warnings_for("12", "12,50", cell)
    warnings = warnings_for("12", "12,50", cell, *["7"] * 40)
    assert warnings.startswith("rows:3 ") and words in warnings


def test_a_name_with_a_number_is_no_date():
    assert warnings_for("12", "Pac-12") == ""


def test_among_formulas_brackets_hold_points_and_labels():
    assert warnings_for("(1,200)", "(7)", "(3,4)", r"\pi", "1.234") == ""


def test_the_plain_library_is_said_to_misread_a_range():
    assert "misreads ranges" in warnings_for("12", "110-130", reward="math_verify")


@pytest.mark.processes
def test_the_plain_library_gets_a_list_that_is_stored_as_text_as_it_gets_the_list():
    prompt = Problem("rows:1", "?", r'["2\\sqrt{3}"]', "rows").as_prompt()
    with RewardPool(reward="math_verify", cpu_seconds=20) as pool:
        verdicts = pool.grade(
            [(rf"\boxed{{{answer}}}", pool.reference(prompt), False) for answer in (r"\sqrt{12}", "2")]
        )
    assert [verdict.score for verdict in verdicts] == [1, 0]
