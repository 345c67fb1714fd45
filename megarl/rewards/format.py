"""The format reward: whether a response has the layout <think>...</think> <answer>...</answer>, whatever it answers."""

from __future__ import annotations

from megarl.rewards.reasoning import with_think_tags

TAGS = ("<think>", "</think>", "<answer>", "</answer>")
EXAMPLE = "<think>1</think> <answer>1</answer>"


def has_layout(response: str, reference: str = "") -> bool:
    """Whether each tag occurs once, in order, with text in both parts and only white space elsewhere (2501.12948)."""
    response = with_think_tags(response)
    if any(response.count(tag) != 1 for tag in TAGS):
        return False
    before, _, rest = response.partition("<think>")
    thought, _, rest = rest.partition("</think>")
    between, _, rest = rest.partition("<answer>")
    answer, closed, behind = rest.partition("</answer>")
    return bool(closed and thought.strip() and answer.strip()) and not (before + between + behind).strip()
