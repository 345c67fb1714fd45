"""LUFFY (arXiv 2504.14945): each group gets a reference solution, which is trained with a shaped ratio."""

from megarl.algorithms import Given


def reference(*, rows, answer, correct, all_wrong_only=False):
    """Add the row's column `solution`. Most published solutions have no box, which the run's reward needs."""
    if all_wrong_only and correct.any():
        return None
    solution = rows[0].get("solution") or ""
    return Given(solution if "\\boxed" in solution else f"{solution}\n\\boxed{{{answer}}}".lstrip())


def shaped(*, logprobs, log_ratio, advantages, off_policy, gamma=0.1):
    """Use no clip. For a reference, the ratio is p / (p + gamma), which stresses its unlikely tokens."""
    ratio = logprobs.exp() / (logprobs.exp() + gamma) if off_policy else log_ratio.exp()
    return ratio * advantages
