from fractions import Fraction

import pytest

from megarl.rewards.boxes import boxed_answer
from megarl.rewards.extraction import lenient_answer
from megarl.rewards.math.lists import match_lists, split_answers
from megarl.rewards.math.normalise import unit_of


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("5", ["5"]),
        ("3, 5", ["3", "5"]),
        ("3,5", ["3", "5"]),
        ("3;5", ["3", "5"]),
        ("1,234", ["1,234"]),
        ("1,234, 5", ["1,234", "5"]),
        ("100, 200", ["100", "200"]),
        ("1,234,567", ["1,234,567"]),
        ("2500,7500", ["2500", "7500"]),
        ("12,3456", ["12", "3456"]),
        ("(1,2)", ["(1,2)"]),
        ("(1,2),(3,4)", ["(1,2)", "(3,4)"]),
        ("[1,2)", ["[1,2)"]),
        (r"\{1,2\}", ["1", "2"]),
        (r"\left\{1,2\right\}", ["1", "2"]),
        (r"x \in \{1,2\}", ["1", "2"]),
        (r"\{1,2\}\cup\{3\}", [r"\{1,2\}\cup\{3\}"]),
        (r"\{x \mid x > 1, x < 2\}", [r"\{x \mid x > 1, x < 2\}"]),
        (r"3 \text{ and } 5", ["3", "5"]),
        (r"3 \text{ or } 5", ["3", "5"]),
        ("1, 2, and 3", ["1", "2", "3"]),
        (r"\pm 2", ["+ 2", "- 2"]),
        (r"1 \pm x \mp y", ["1 + x - y", "1 - x + y"]),
        (r"\text{Alice and Bob}", [r"\text{Alice}", r"\text{Bob}"]),
        (r"\text{land}", [r"\text{land}"]),
        (r"\frac{1}{2}, \sqrt{3}", [r"\frac{1}{2}", r"\sqrt{3}"]),
        (r"\begin{pmatrix}1,&2\end{pmatrix}", [r"\begin{pmatrix}1,&2\end{pmatrix}"]),
        (r"\emptyset", [r"\emptyset"]),
        (r"\{\}", [r"\{\}"]),
        ("", [""]),
        (",", [","]),
    ],
)
def test_a_list_is_split_where_it_stands_in_no_brackets(text, parts):
    assert split_answers(text) == parts


@pytest.mark.parametrize(
    ("given", "wanted", "verdict"),
    [
        ("ab", "ba", True),
        ("aab", "aba", True),
        ("aab", "abb", False),
        ("a", "ab", False),
        ("abc", "ab", False),
        ("aa", "a", True),
        ("ab", "a", False),
        ("a?", "ab", None),
        ("ca", "ab", False),
        ("aab", "ab", True),
    ],
)
def test_lists_are_equal_in_any_order_and_of_one_length(given, wanted, verdict):
    def equal(answer, reference):
        return None if answer == "?" else answer == reference

    assert match_lists(list(given), list(wanted), equal, str) is verdict


@pytest.mark.parametrize("wrong", [None, "401/2"])
def test_a_list_of_other_spellings_takes_few_comparisons(wrong):
    wanted = [str(n) for n in range(200)]
    given = [f"{2 * n}/2" for n in reversed(range(200))]
    given[77] = wrong or given[77]
    asked = []

    def equal(answer, reference):
        asked.append((answer, reference))
        return Fraction(answer) == Fraction(reference)

    assert match_lists(given, wanted, equal, Fraction) is (wrong is None)
    assert len(asked) <= 2 * 200


def test_a_rank_that_misleads_changes_no_verdict():
    def equal(answer, reference):
        return answer.casefold() == reference.casefold()

    assert match_lists(list("aBcD"), list("dCbA"), equal, str) is True
    assert match_lists(list("aBcD"), list("dCbE"), equal, str) is False


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (r"\boxed{2} and \boxed{3}", "2, 3"),
        (r"\boxed{2}, \boxed{3}, and \boxed{4}", "2, 3, 4"),
        (r"$\boxed{2}$ or $\boxed{3}$", "2, 3"),
        (r"$x = \boxed{2}$, $y_1 = \boxed{3}$", "2, 3"),
        (r"\boxed{2} \text{ or } \boxed{3}", "2, 3"),
        (r"\boxed{2} \boxed{3}", "3"),
        (r"\boxed{2}. And so \boxed{3}", "3"),
        (r"\boxed{2}, so it is \boxed{3}", "3"),
        (r"\boxed{1} then \boxed{2}, \boxed{3}", "2, 3"),
    ],
)
def test_boxes_joined_by_a_comma_and_or_or_are_one_answer(text, answer):
    assert boxed_answer(text) == answer


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (r"Thus \boxed{5}, or $6$.", "5"),
        ("The answer is 5.", "5"),
        ("The answer is $\\frac{1}{2}$. I hope it is correct.", r"\frac{1}{2}"),
        ("Final answer: The final answer is $x+1$. I hope it is correct.", "x+1"),
        ("**Answer:** 12", "12"),
        ("Answer: 1,234", "1,234"),
        ("It makes 12 500 in all", "12 500"),
        ("Das ergibt 7,25.", "7,25"),
        ("We get 3 and then 4 and then 7.", "7"),
        ("So the total is 3 + 4 = 7 dollars", r"7\text{ dollars}"),
        ("The answer: 3 + 4 = 7", "3 + 4 = 7"),
        (r"Hence \( x^2 \) it is, in 2 ways", "x^2"),
        ("It is \\[ \\frac{3}{4} \\]", r"\frac{3}{4}"),
        ("$$x = 5$$", "x = 5"),
        ("It costs $5.", "$5"),
        ("The answer is $18, because she earns $36 in two weeks", "$18"),
        ("The answer is $20 - $5 = $15.", "$20 - $5 = $15"),
        ("The answer is $ x + 1 $, as $y$ is 2", "x + 1"),
        (r"The final answer is $2\sqrt{3} $.", r"2\sqrt{3}"),
        ("a share of 25%", "25%"),
        ("the answer is -3", "-3"),
        ("The answer is 7. Let me check: 2 + 2 is 4", "7"),
        (r"Answer: 6\sqrt{2}", r"6\sqrt{2}"),
        (r"So we get 6\sqrt{2} in all.", r"6\sqrt{2}"),
        ("So the point is (3, 4).", "(3, 4)"),
        ("<think>5 or 7</think> -1 + i", "-1 + i"),
        ("<think>It is 5.</think> Done.", None),
        ("<think>Answer: 5</think> <answer> 9 </answer> or 8", "9"),
        ("<answer>(1) Al is a knight\n(2) Bo is a knave</answer>", "(1) Al is a knight\n(2) Bo is a knave"),
        ("<answer>Janet makes $18 every 2 days.</answer>", "$18"),
        ("<answer>The sum of 3 and 4 is 7</answer>", "7"),
        ("Answer: it is 5 or maybe 7", "5, 7"),
        ("Final answer: 5\nWait, the answer is 7. So the answer is correct.", "7"),
        ("### Final Answer\n\n\\[\nx^2\n\\]\nIt took 3 steps.", "x^2"),
        ("The answer to the second question is **Apollo 13**, not 12.", "Apollo 13"),
        ("Answer: Dr. J. Smith. He is 40.", "Dr. J. Smith"),
        (r"The answer is $\frac12$ as required.", r"\frac12"),
        ("**Answer:**\n- **42** ✅", "42"),
        ("The answer is definitely 5.", "5"),
        ("nothing at all", None),
        ("", None),
        (r"\boxed{5", None),
    ],
)
def test_leniently_an_answer_without_a_box_is_the_last_statement_or_expression(text, answer):
    assert lenient_answer(text) == answer


@pytest.mark.parametrize(
    ("text", "unit"),
    [
        ("5 cm", "cm"),
        (r"5\text{ centimeters}", "cm"),
        (r"5\,\mathrm{cm}^2", "cm^2"),
        (r"5\text{ square cm}", "cm^2"),
        (r"5\text{ sq. in.}", "in^2"),
        (r"12\text{ cubic feet}", "ft^3"),
        (r"60 \text{ miles per hour}", "mi/h"),
        (r"60\text{ mph}", "mi/h"),
        (r"60\text{ km/h}", "km/h"),
        (r"\$5", "$"),
        ("5 dollars", "$"),
        ("5 cents", "cent"),
        (r"90^\circ", "°"),
        ("90 degrees", "°"),
        ("5", ""),
        (r"5\text{ apples}", "_appl"),
        (r"5\text{ units}", ""),
        ("x", ""),
    ],
)
def test_a_unit_has_one_spelling(text, unit):
    assert unit_of(text) == unit
