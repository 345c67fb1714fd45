"""Which metrics a step's line shows, in a run's output and in `megarl status`."""

import math
import re

from megarl.types import Metrics

UNDECIDED = "reward/undecided"  # shown unless it is 0
SHOWN = {
    "reward/pass_rate": "pass {:.3f}",
    UNDECIDED: "no verdict {:.3f}",
    "groups/mixed": "mixed {:.2f}",
    "prompts/retired": "retired {:.2f}",
    "prompts/skipped": "skipped {:.2f}",
    "samples/kept": "kept {:.0f}",
    "response/length": "length {:.0f}",
    "policy/entropy": "entropy {:.3f}",
    "optim/loss": "loss {:.4f}",
    "dpo/margin": "margin {:.3f}",
    "dpo/accuracy": "accuracy {:.3f}",
    "validation/loss": "validation {:.4f}",
    "validation/margin": "held-out margin {:.3f}",
    "validation/accuracy": "held-out accuracy {:.3f}",
    "optim/grad_norm": "grad {:.2f}",
    "mismatch/mean": "mismatch {:.0e}",
    "time/step": "{:.1f} s",
}


def in_short(metrics: Metrics) -> str:
    scores = [f"{label} {metrics[name]:.3f}" for name, label in shown_scores(metrics).items()]
    shown = {name: text for name, text in SHOWN.items() if name in metrics and (metrics[name] or name != UNDECIDED)}
    return "  ".join([*scores, *(text.format(metrics[name]) for name, text in shown.items())])


def shown_scores(metrics: Metrics, mean: str = "reward/mean", accuracy: str = "reward/pass_rate") -> dict[str, str]:
    """Return metric -> label of the mean score, unless that is the accuracy, and of its terms and tasks.

    A term or task keeps its full name if its short one is taken.
    """
    section, more = mean.partition("/")[0], {}
    for name in metrics:
        if name.startswith(f"{section}/part/"):
            more[name] = name.removeprefix(f"{section}/part/").rpartition(".")[2]
        elif found := re.fullmatch(rf"{'eval/' * (section == 'eval')}task/([^/]+)/score", name):
            more[name] = found[1]
    labels = ["score", "step", *more.values()]
    more |= {name: name.removeprefix(f"{section}/") for name, label in more.items() if labels.count(label) > 1}
    is_graded = mean in metrics and (more or abs(metrics[mean] - metrics.get(accuracy, math.inf)) > 1e-9)
    return {mean: "score"} | more if is_graded else {}
