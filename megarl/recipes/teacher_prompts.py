"""The teacher prompts that recipe.teacher_prompt can name, in the words of their authors."""

import re
from collections.abc import Sequence

from megarl.plugins.loader import FUNCTION

OPSD = (  # arXiv 2601.18734
    "{problem}\n\nHere is a reference solution to this problem:\n{row.solution}\n\n\nAfter understanding the reference "
    "solution and the rationale behind each step, now articulate your own step-by-step reasoning that derives the same "
    "final answer to the problem below:\n"
)
BUILT_IN = ("opsd", "sdpo")


def is_function(teacher_prompt: str) -> bool:
    """Return whether a value of recipe.teacher_prompt names a function of the user's."""
    return re.fullmatch(FUNCTION, teacher_prompt) is not None


def template_of(teacher_prompt: str) -> str | None:
    """Return the template that a value of recipe.teacher_prompt is or names, or None if it depends on the group."""
    if teacher_prompt == "sdpo" or is_function(teacher_prompt):
        return None
    return OPSD if teacher_prompt == "opsd" else teacher_prompt


def sdpo_prompt(problem: str, solutions: Sequence[str], feedback: str) -> str | None:
    """Return the problem with the first other correct response, or else with the feedback (arXiv 2601.20802)."""
    if solutions:
        shown = f"Correct solution:\n\n{solutions[0]}"
    elif feedback.strip():
        shown = f"The following is feedback from your unsuccessful earlier attempt:\n\n{feedback}"
    else:
        return None
    return f"{problem}\n{shown}\n\nCorrectly solve the original question."
