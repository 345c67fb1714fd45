"""The page's charts, as data. A metric's name is a regular expression, and its label may contain the groups."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from megarl.report.runs import PHASES, Run


@dataclass(frozen=True)
class Chart:
    title: str
    about: str  # for readers who don't know the metrics
    lines: dict[str, str]  # metric -> its label
    unit: Literal["", "share", "s", "GiB"] = ""
    stacked: bool = False


SECTIONS = {
    "Results": (
        Chart(
            "Held-out accuracy",
            "avg@k on held-out problems; error bars are 95% confidence intervals over problems.",
            {r"eval/avg@(\d+)": "avg@{}"},
            "share",
        ),
        Chart(
            "Held-out pass@k",
            "Share of problems with at least one correct sample.",
            {r"eval/pass@(\d+)": "pass@{}"},
            "share",
        ),
        Chart("Held-out accuracy by set", "The average of each set.", {r"eval/(.+)/avg@\d+": "{}"}, "share"),
        Chart(
            "Held-out score",
            "Mean score on held-out problems, and its terms.",
            {"eval/score": "score", r"eval/part/(.+)": "{}"},
        ),
        Chart("Held-out score by set", "The mean of each set.", {r"eval/(?!task/|data_source/|part/)(.+)/score": "{}"}),
        Chart("Held-out score by data source", "By the column data_source.", {r"eval/data_source/(.+)/score": "{}"}),
        Chart(
            "Training accuracy",
            "Mean share of correct samples per prompt.",
            {"reward/pass_rate": "right", r"reward/pass_rate/(.+)": "{}"},
            "share",
        ),
        Chart(
            "Reward",
            "Mean reward over all samples of the step.",
            {"reward/mean": "reward", r"reward/part/(.+)": "{}"},
        ),
        Chart(
            "Reward by task",
            "Mean score of each task's samples, and its terms.",
            {r"task/([^/]+)/score": "{}", r"task/([^/]+)/part/(.+)": "{}: {}"},
        ),
        Chart("Reward by data source", "By the column data_source.", {r"data_source/(.+)/score": "{}"}),
        Chart(
            "Training accuracy by data source",
            "By the column data_source.",
            {r"data_source/(.+)/pass_rate": "{}"},
            "share",
        ),
        Chart(
            "Groups",
            "A group is all samples of one prompt. With rewards of 0 and 1, only mixed groups have group advantages.",
            {"groups/all_correct": "all correct", "groups/mixed": "mixed", "groups/all_wrong": "all wrong"},
            "share",
            stacked=True,
        ),
        Chart(
            "Verdicts",
            "Share of samples by verifier status.",
            {
                "reward/correct": "correct",
                "reward/wrong": "wrong",
                "reward/scored": "scored",
                "reward/no_answer": "no answer",
                "reward/truncated": "truncated",
                "reward/abstained": "abstained",
                "reward/timeout": "timeout",
                "reward/error": "error",
            },
            "share",
            stacked=True,
        ),
    ),
    "Policy": (
        Chart(
            "Entropy",
            "Policy entropy in nats per token. A fall towards 0 is entropy collapse.",
            {"policy/entropy": "learned from", "eval/entropy": "held out"},
        ),
        Chart(
            "KL to the reference",
            "In nats per token.",
            {"policy/kl_k1": "learned from", "eval/kl_k1": "held out"},
        ),
        Chart(
            "Clipped tokens",
            "Share of tokens whose importance ratio is clipped.",
            {"ratio/clipped_low": "below", "ratio/clipped_high": "above"},
            "share",
        ),
        Chart("Loss", "The recipe's objective; not a measure of quality.", {"optim/loss": "loss"}),
        Chart("Validation loss", "Negative log-likelihood per held-out target token.", {"validation/loss": "loss"}),
        Chart("Gradient norm", "Before clipping.", {"optim/grad_norm": "norm"}),
        Chart("Learning rate", "Of the policy.", {"optim/lr": "rate"}),
        Chart(
            "Critic: explained variance",
            "1: the critic predicts returns exactly; 0: no better than their mean.",
            {"critic/explained_variance": "explained"},
        ),
        Chart(
            "Experts",
            "Tokens of the busiest expert of a layer, as a multiple of the mean.",
            {"experts/busiest": "busiest"},
        ),
    ),
    "Training-inference mismatch": (
        Chart(
            "Mismatch",
            "Mean absolute log-prob difference of engine and learner. Rounding gives about 1e-6 in fp32 and 1e-2 "
            "in bf16.",
            {"mismatch/mean": "samples", "mismatch/probe": "on-policy tokens"},
        ),
        Chart(
            "Mismatch by staleness",
            "By the token's staleness, in weight versions.",
            {r"mismatch/lag_(\d+)": "{} behind"},
        ),
        Chart(
            "Staleness",
            "Weight versions between sampling a token and training on it.",
            {"staleness/mean": "mean", "staleness/max": "oldest"},
        ),
        Chart("Engine restarts", "Cumulative restarts of failed engines.", {"engines/restarts": "restarts"}),
        Chart(
            "Refused updates",
            "Skipped for a NaN or Inf gradient, or a spike.",
            {"updates/refused": "refused"},
        ),
    ),
    "Responses": (
        Chart(
            "Response length",
            "Tokens, on average.",
            {"response/length": "training", "eval/response_length": "held out", r"task/([^/]+)/response_length": "{}"},
        ),
        Chart(
            "Truncated responses",
            "Cut off at rollout.max_response_tokens.",
            {"response/truncated": "training", "eval/truncated": "held out", r"task/([^/]+)/truncated": "{}"},
            "share",
        ),
        Chart(
            "Samples",
            "Per step; the recipe's filters drop some.",
            {"samples/generated": "generated", "samples/kept": "learned from"},
        ),
        Chart("Turns", "Policy turns per episode.", {"response/turns": "turns"}),
        Chart("Branches", "Per episode: the turns that no other turn continues.", {"episode/branches": "branches"}),
        Chart("Tool calls", "Per episode.", {"episode/tool_calls": "calls", "episode/tool_errors": "errors"}),
        Chart(
            "Grammars",
            "Shares of the sampled tokens. Forced ones have no gradient.",
            {"episode/constrained": "constrained", "episode/forced": "forced"},
        ),
        Chart("Turn rewards", "Their sum in an episode, on average.", {"episode/turn_rewards": "reward"}),
        Chart("Time in tools", "That an episode waits for tool results.", {"time/tools": "tools"}, "s"),
    ),
    "Speed and memory": (
        Chart(
            "Step time",
            "By phase.",
            {f"time/{phase}": phase.replace("_", " ") for phase in (*PHASES, "other")},
            "s",
            stacked=True,
        ),
        Chart("Generated tokens per second", "Over the whole step, training included.", {"tokens/second": "tokens"}),
        Chart("TFLOP/s", "Per rank during updates, without padding and recomputation.", {"speed/tflops": "TFLOP/s"}),
        Chart("MFU", "Model FLOPs as a share of the GPU's dense bf16 peak.", {"speed/mfu": "MFU"}, "share"),
        Chart(
            "Memory",
            "Host RAM of all processes.",
            {"memory/ranks": "ranks", "memory/engines": "engines", "memory/graders": "graders"},
            "GiB",
        ),
        Chart(
            "GPU memory",
            "Of the first rank's GPU, by all processes, at the end of each phase.",
            {r"memory/gpu_(.+)": "{}"},
            "GiB",
        ),
    ),
}


def charts(runs: list[Run]) -> list[dict[str, Any]]:
    """Return sections with the charts whose values vary; `constant`: titles of those with one value, and the value."""
    sections = []
    for title, members in SECTIONS.items():
        drawn, constant = [], {}
        for chart in members:
            lines = _lines(chart, runs)
            values = {value for line in lines for value in line["y"] if value is not None}
            if len(values) > 1:
                drawn.append({**vars(chart), "lines": lines})
            elif values:
                constant[chart.title] = values.pop()
        if drawn or constant:
            sections.append({"title": title, "charts": drawn, "constant": constant})
    return sections


def _lines(chart: Chart, runs: list[Run]) -> list[dict[str, Any]]:
    """Return a line for each run and metric; y has a value, or null, for each of the run's rows."""
    lines: list[dict[str, Any]] = []
    for number, run in enumerate(runs):
        for pattern, label in chart.lines.items():
            for metric, found in run.measured(pattern).items():
                names = {"y": metric, "low": f"{metric}/low", "high": f"{metric}/high"}
                values = {name: _values(run, of) for name, of in names.items() if any(of in row for row in run.rows)}
                lines.append({"run": number, "metric": metric, "label": label.format(*found.groups()), **values})
    if chart.stacked:  # a part that is always 0 needs no colour
        there = {line["label"] for line in lines if any(line["y"])}
        lines = [line for line in lines if line["label"] in there]
    return lines


def _values(run: Run, metric: str) -> list[float | None]:
    """Return a metric's values in five digits: enough to draw, and a page of many steps stays small."""
    return [float(f"{metrics[metric]:.5g}") if metric in metrics else None for metrics in run.rows]
