"""A filter, an objective, an advantage and two callbacks. README.md has a command for each."""

from collections import defaultdict

import torch


def mixed(correct):
    """Reinforce-Rej's filter: keep a group if it has both correct and wrong responses."""
    keep = correct.any() and not correct.all()
    return keep, {"kept": keep}


def gspo(log_ratio, advantages, *, low=3e-4, high=4e-4):
    """GSPO: PPO's clip on the geometric mean of a response's ratios."""
    ratio = log_ratio.mean().exp()
    clipped = ratio.clamp(1 - low, 1 + high)
    return torch.minimum(ratio * advantages, clipped * advantages), {"outside": clipped != ratio}


def gdpo(terms, prompts, *, weights=None, eps=1e-4):
    """GDPO: normalise each reward term within its group, add the terms, and normalise the sum over the batch."""

    def normalised(values):
        return (values - values.mean()) / (values.std() + eps) if len(values) > 1 else 0 * values

    total = torch.zeros(len(prompts), dtype=torch.float64)
    for name, scores in terms.items():
        for prompt in prompts.unique():
            own = scores[prompts == prompt].nan_to_num(0.0)  # a truncated response has no score
            total[prompts == prompt] += (weights or {}).get(name, 1.0) * normalised(own)
    return normalised(total)


def curriculum(run, state, row_ids, correct, *, pass_rate=0.75, times=2):
    """Retire a prompt once it has reached a pass rate several times in a row."""
    results = defaultdict(list)
    for row_id, is_correct in zip(row_ids, correct.tolist(), strict=True):
        results[row_id].append(is_correct)
    for row_id, own in results.items():
        state[row_id] = state.get(row_id, 0) + 1 if sum(own) >= pass_rate * len(own) else 0
    mastered = [row_id for row_id, streak in state.items() if streak >= times]
    run.retire(mastered)
    return {"mastered": len(mastered)}


def early_stopping(run, state, evaluation, *, patience=3, min_gain=0.0):
    """Stop after several evaluations without a new best score."""
    if "eval/score" not in evaluation or evaluation.get("eval/missing_verdicts"):  # the grader has failed
        return
    if "best" not in state or evaluation["eval/score"] > state["best"] + min_gain:
        state.update(best=evaluation["eval/score"], since=0)
    else:
        state["since"] += 1
    if state["since"] >= patience:
        run.stop()
    return {"since_best": state["since"]}


def brief(response, answer):
    """A second reward term, for GDPO."""
    return 1 / (1 + len(response))
