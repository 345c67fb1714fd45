"""The page's charts, as data. A metric's name is a regular expression, and its label may contain the groups."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from megarl.commands.report.runs import PHASES, Run
from megarl.sample_endings import Ending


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
            "This is avg@k on held-out problems. Error bars are 95% confidence intervals over problems, widened "
            "by any missing verdicts.",
            {r"eval/avg@(\d+)": "avg@{}"},
            "share",
        ),
        Chart(
            "Held-out pass@k",
            "pass@k is the fraction of problems with a correct sample; maj@k, of those whose commonest answer is.",
            {r"eval/pass@(\d+)": "pass@{}", r"eval/maj@(\d+)": "maj@{}"},
            "share",
        ),
        Chart(
            "Held-out accuracy by set",
            "Each line is the avg@k of one evaluation set.",
            {r"eval/(.+)/avg@\d+": "{}"},
            "share",
        ),
        Chart(
            "Held-out score",
            "The lines show the mean score on held-out problems and each of its reward terms.",
            {"eval/score": "score", r"eval/part/(.+)": "{}"},
        ),
        Chart(
            "Held-out score by set",
            "Each line is the mean score on one evaluation set.",
            {r"eval/(?!task/|data_source/|part/|episode/)(.+)/score": "{}"},
        ),
        Chart(
            "Held-out score by data source",
            "Each line is the mean held-out score for one value of the column data_source.",
            {r"eval/data_source/(.+)/score": "{}"},
        ),
        Chart(
            "Held-out samples without a verdict",
            "These samples are left out of the held-out results.",
            {"eval/missing_verdicts": "missing", "eval/abstentions": "abstained"},
        ),
        Chart(
            "Training accuracy",
            "This is the fraction of correct samples per prompt, among those with a verdict, averaged over the step's "
            "prompts. Retiring or skipping prompts biases it.",
            {"reward/pass_rate": "right", r"reward/pass_rate/(.+)": "{}"},
            "share",
        ),
        Chart(
            "Prompts left out",
            "These fractions of the training set are retired or skipped. They bias the training accuracy and reward, "
            "which may fall while the model improves: judge it by held-out results.",
            {"prompts/retired": "retired", "prompts/skipped": "skipped"},
            "share",
        ),
        Chart(
            "Reward",
            "The reward is averaged over all samples of the step.",
            {"reward/mean": "reward", r"reward/part/(.+)": "{}"},
        ),
        Chart(
            "Reward by task",
            "The lines show each task's mean score and its reward terms.",
            {r"task/([^/]+)/score": "{}", r"task/([^/]+)/part/(.+)": "{}: {}"},
        ),
        Chart(
            "Reward by data source",
            "Each line is the mean training score for one value of the column data_source.",
            {r"data_source/(.+)/score": "{}"},
        ),
        Chart(
            "Training accuracy by data source",
            "Each line is the pass rate for one value of the column data_source.",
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
            "Each band is the fraction of samples with one verifier status.",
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
            "The policy's entropy is in nats per token. A fall towards 0 is entropy collapse.",
            {"policy/entropy": "learned from", "eval/entropy": "held out"},
        ),
        Chart(
            "KL to the reference",
            "The KL divergence from the reference model is in nats per token.",
            {"policy/kl_k1": "learned from", "eval/kl_k1": "held out"},
        ),
        Chart(
            "Clipped tokens",
            "This is the fraction of tokens whose importance ratio is clipped.",
            {"ratio/clipped_low": "below", "ratio/clipped_high": "above"},
            "share",
        ),
        Chart(
            "Loss",
            "The loss is the recipe's objective. It does not measure the model's quality.",
            {"optim/loss": "loss"},
        ),
        Chart(
            "Validation loss",
            "This is the negative log-likelihood per held-out target token, or DPO's loss per held-out pair.",
            {"validation/loss": "loss"},
        ),
        Chart(
            "Preference accuracy",
            "This is the share of pairs whose chosen response has the higher implicit reward.",
            {"dpo/accuracy": "training", "validation/accuracy": "held-out"},
        ),
        Chart(
            "Preference margin",
            "This is the chosen response's implicit reward minus the rejected one's.",
            {"dpo/margin": "training", "validation/margin": "held-out"},
        ),
        Chart("Gradient norm", "The norm is measured before gradient clipping.", {"optim/grad_norm": "norm"}),
        Chart("Learning rate", "This is the policy's learning rate.", {"optim/lr": "rate"}),
        Chart(
            "Critic: explained variance",
            "At 1, the critic predicts returns exactly. At 0, it does no better than their mean.",
            {"critic/explained_variance": "explained"},
        ),
        Chart(
            "Experts",
            "This is the token count of a layer's busiest expert, as a multiple of the mean.",
            {"experts/busiest": "busiest"},
        ),
    ),
    "Training-inference mismatch": (
        Chart(
            "Mismatch",
            "This is the mean absolute difference between the engine's and the learner's log-probs. Rounding gives "
            "about 1e-6 in fp32 and 1e-2 in bf16.",
            {"mismatch/mean": "samples", "mismatch/probe": "on-policy tokens"},
        ),
        Chart(
            "Mismatch by staleness",
            "Each line is the mismatch of the tokens that are a given number of weight versions old.",
            {r"mismatch/lag_(\d+)": "{} behind"},
        ),
        Chart(
            "Staleness",
            "Staleness is the number of weight versions between sampling a token and training on it.",
            {"staleness/mean": "mean", "staleness/max": "oldest"},
        ),
        Chart(
            "Engine restarts",
            "This is the cumulative number of restarts of failed engines.",
            {"engines/restarts": "restarts"},
        ),
        Chart(
            "Refused updates",
            "These updates were skipped because of a NaN or Inf gradient, or a spike.",
            {"updates/refused": "refused"},
        ),
    ),
    "Responses": (
        Chart(
            "Response length",
            "This is the mean number of tokens per response.",
            {"response/length": "training", "eval/response_length": "held out", r"task/([^/]+)/response_length": "{}"},
        ),
        Chart(
            "Truncated responses",
            "These responses were cut off at the token limit (rollout.max_response_tokens).",
            {"response/truncated": "training", "eval/truncated": "held out", r"task/([^/]+)/truncated": "{}"},
            "share",
        ),
        Chart(
            "Endings",
            "Each band is the fraction of samples that ended for one reason: an answer, a limit or a failure.",
            {f"ending/{ending}": ending.replace("_", " ") for ending in Ending},
            "share",
            stacked=True,
        ),
        Chart(
            "Masked episodes",
            "These episodes failed without a score, and are left out of the loss.",
            {"episode/masked": "training", "eval/episode/masked": "held out"},
            "share",
        ),
        Chart(
            "Samples",
            "Samples are counted per step. The recipe's filters may drop some before training.",
            {"samples/generated": "generated", "samples/kept": "learned from"},
        ),
        Chart("Turns", "This is the mean number of policy turns per episode.", {"response/turns": "turns"}),
        Chart(
            "Branches",
            "This is the mean number of branches per episode. A branch ends at a turn that no other turn continues.",
            {"episode/branches": "branches"},
        ),
        Chart(
            "Tool calls",
            "The lines show the mean number of tool calls and tool errors per episode.",
            {"episode/tool_calls": "calls", "episode/tool_errors": "errors"},
        ),
        Chart(
            "Calls by tool",
            "Calls are counted per step. Errors include timeouts.",
            {r"tool/(.+)/(calls|errors)": "{}: {}"},
        ),
        Chart(
            "Deaths of environment workers",
            "This is the cumulative number of workers that died or were killed as stuck.",
            {"episode/worker_deaths": "deaths"},
        ),
        Chart(
            "Grammars",
            "The lines show the fractions of sampled tokens that a grammar constrained or forced. Forced tokens have "
            "no gradient.",
            {"episode/constrained": "constrained", "episode/forced": "forced"},
        ),
        Chart(
            "Turn rewards",
            "Turn rewards are summed within each episode and averaged over episodes.",
            {"episode/turn_rewards": "reward"},
        ),
        Chart(
            "Time in tools",
            "This is the mean time that an episode waits for tool results.",
            {"time/tools": "tools"},
            "s",
        ),
    ),
    "Speed and memory": (
        Chart(
            "Step time",
            "Each band is the time spent in one phase of the step.",
            {f"time/{phase}": phase.replace("_", " ") for phase in (*PHASES, "other")},
            "s",
            stacked=True,
        ),
        Chart(
            "Generated tokens per second",
            "Throughput is measured over the whole step, including training.",
            {"tokens/second": "tokens"},
        ),
        Chart(
            "TFLOP/s",
            "Throughput is measured per rank during updates. Padding and recomputation are not counted.",
            {"speed/tflops": "TFLOP/s"},
        ),
        Chart(
            "MFU", "Model FLOPs utilization is a fraction of the GPU's dense bf16 peak.", {"speed/mfu": "MFU"}, "share"
        ),
        Chart(
            "Memory",
            "Each line is the host RAM of all processes of one kind.",
            {"memory/ranks": "ranks", "memory/engines": "engines", "memory/graders": "graders"},
            "GiB",
        ),
        Chart(
            "GPU memory",
            "This is the memory that all processes use on rank 0's GPU at the end of each phase.",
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
        for chart in [*members, *(_logged_charts(runs) if title == "Responses" else ())]:
            lines = _lines(chart, runs)
            values = {value for line in lines for value in line["y"] if value is not None}
            if len(values) > 1:
                drawn.append({**vars(chart), "lines": lines})
            elif values:
                constant[chart.title] = values.pop()
        if drawn or constant:
            sections.append({"title": title, "charts": drawn, "constant": constant})
    return sections


def _logged_charts(runs: list[Run]) -> Iterator[Chart]:
    """Yield a chart for each metric that episodes have logged: their scales differ."""
    for name in sorted({match[1] for run in runs for match in run.measured("episode/extra/(.+)").values()}):
        metric = f"episode/extra/{re.escape(name)}"
        about = "This is the mean over the episodes that logged it."
        yield Chart(f"Episodes: {name}", about, {metric: "training", f"eval/{metric}": "held out"})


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
