"""What must hold for the runs of every generated config. Each check yields a line for each violation."""

import json
import math
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from documented_metrics import undocumented
from small_runs import gone, metrics_of, processes_of, rows_of

from megarl.config import Config
from megarl.monitoring.alarm_rules import RULES

WITH_CONCURRENT_TURNS = ("user_code:branching", "user_code:rewarding")  # the order in which they finish counts
# A random model rarely answers, let alone correctly, its routers are unbalanced, and drafts miss its tokens. In a
# long run, the alarms about that are right.
OF_THE_POLICY = (
    "reward/no_answer",
    "response/truncated",
    "groups/mixed",
    "updates/skipped",
    "reward/part/.+",
    "experts/idle",
    "engines/break_even_length",
)
COLLAPSED_ENTROPY = 1e-7  # as at a tiny temperature: a sampled token's probability is 1 in float32


@dataclass
class Run:
    folder: Path
    config: Config
    command: str
    printed: str  # by all of its attempts
    start: int = 0  # the step of the stage before it
    on_gpus: bool = False
    resumed_mid_rollout: bool = False

    @property
    def is_reproducible(self):
        """On GPUs, timing decides the engines' batches: engines share a queue, tasks are sampled at once, and a resume
        samples only the groups that were unfinished. An FP8 scale per tensor also depends on the padding rows of a
        CUDA graph, which hold the tokens of earlier batches."""
        is_concurrent = self.config.rollout.engines > 1 or len(self.config.tasks) > 1
        varies_on_gpus = (
            is_concurrent or self.resumed_mid_rollout or self.config.rollout.quantization == "fp8_per_tensor"
        )
        return self.config.is_reproducible and not (self.on_gpus and varies_on_gpus)

    @property
    def steps(self):
        return range(self.start + 1, self.config.run.steps + 1)

    def due(self, every):
        return {step for step in self.steps if every and step % every == 0}

    def numbers(self, pattern):
        return {int(re.findall(r"\d{6}", str(path.relative_to(self.folder)))[0]) for path in self.folder.glob(pattern)}

    def warns_of(self, key):
        return any("warning" in line and key in line for line in self.printed.splitlines())


def is_a_refusal(done, folder):
    """One line for each mistake, before anything has started."""
    if done.returncode != 2 or any(not line.startswith("megarl: ") for line in done.stderr.splitlines()):
        yield f"the run ended with status {done.returncode}: {done.stderr.strip()[-1500:]}"
    elif folder.exists():
        yield f"refused after the ranks had started: {done.stderr.splitlines()[-1]}"


def is_healthy(run):
    if run.on_gpus and " on cuda" not in run.printed:
        yield "its ranks were not on GPUs"
    expected = [rule.means for rule in RULES if rule.metric in OF_THE_POLICY]
    if run.config.rollout.truncates_without_mask:  # the alarms of its mismatch are right, if they name that cause
        expected.append("only the engines renormalise")
        expected += ["recipe.mismatch doesn't mask every token"] * (run.config.recipe.mismatch == "token_icepop")
    rows = rows_of(run.folder / "metrics.jsonl")
    entropies = [row.get("policy/entropy", math.inf) for row in rows if row.get("alarms/zero_gradient")]
    if entropies and max(entropies) < COLLAPSED_ENTROPY:  # the oracle still checks these gradients
        expected.append("that entropy hasn't collapsed")
    planted = re.findall("^reward alarm: .*ZeroDivisionError.*", run.printed, re.MULTILINE)  # by user_code.py
    expected += planted
    lines = (line for line in run.printed.splitlines() if not any(means in line for means in expected))
    yield from (line for line in lines if re.search("alarm|Traceback|damaged|restart", line))
    for row in rows:
        for name in ("alarms/spikes", "reward/alarm", "updates/refused", "engines/restarts"):
            if row.get(name) and not (name == "reward/alarm" and planted):
                yield f"{name} is {row[name]} in step {row['step']}"
        yield from (f"{name} is {value} in step {row['step']}" for name, value in row.items() if not abs(value) < 1e30)


def leaves_nothing(run, temporary):
    if not gone(run.folder, 10):
        yield f"processes are left: {[process.cmdline() for process in processes_of(run.folder)]}"
    left = [path for path in run.folder.rglob("*") if re.search(r"\.partial$|\.megarl-|\.tmp$", path.name)]
    left = [path for path in left if "history" not in path.parts] + [*run.folder.glob("rollouts/*")]
    if temporary:  # the node's compile cache is meant for later runs too
        left += [path for path in temporary.iterdir() if not path.name.startswith("megarl-kernels-")]
    yield from (f"{path} is left" for path in left)


def writes_documented_metrics(run):
    yield from (f"docs/metrics.md lacks {name}" for name in undocumented(run.folder))


def must_have_kl(row):
    """Whether a step has surely trained on a sample whose KL is measured.

    Samples that a hook adds count in no KL metric or entropy, and those without a teacher prompt in no KL metric.
    """
    drawn = row.get("samples/kept", 0) - row.get("added/samples", 0)  # at least
    unprompted = round((1 - row.get("teacher/prompted", 1)) * row.get("samples/generated", 0))
    has_measured = drawn > unprompted or ("policy/entropy" in row and not unprompted)
    return bool(row.get("tokens/kept")) and has_measured


def could_be_best(row, rows, metric):
    """Whether a step's accuracy or score is the highest, for some outcome of the missing verdicts."""

    def bound(of_step, end):
        is_open = "@" not in metric and of_step.get(f"{re.split('/score|/part/', metric)[0]}/missing_verdicts")
        value = {"min": -math.inf, "max": math.inf}[end] if is_open else of_step.get(metric, math.nan)
        return of_step.get(f"{metric}/{end}", value), -of_step["step"]

    rivals = [bound(other, "min") for other in rows if not math.isnan(bound(other, "min")[0])]
    return metric.startswith("eval/") and any(bound(row, "max") >= surest for surest in sorted(rivals)[-1:])


def kept_for_a_reason(run):
    """The steps whose checkpoints must be there: the last, every keep_every-th, and the best."""
    asked = run.config.run
    steps = {asked.steps} | run.due(asked.keep_every)
    rows, metric = [row for row in metrics_of(run.folder) if row["step"] in run.steps], asked.keep_best
    if metric == "auto" and asked.evaluate_every:
        usual = "validation/loss", f"eval/avg@{run.config.eval.samples_per_prompt}", "eval/score"
        metric = next((name for name in usual if any({name, f"{name}/min"} & row.keys() for row in rows)), None)
    steps |= {row["step"] for row in rows if metric and could_be_best(row, rows, metric)}
    if rows := [row for row in rows if metric in row]:
        sign = -1 if metric.endswith("loss") else 1
        steps.add(max(rows, key=lambda row: sign * row[metric])["step"])
    return steps


def has_all_it_asked_for(run):
    config, asked, trains = run.config, run.config.run, run.command == "train"
    rows = {row["step"]: row for row in metrics_of(run.folder)}
    is_evaluated = config.data.eval if trains else config.data.validation
    evaluated = {run.start, asked.steps} | run.due(asked.evaluate_every) if is_evaluated else set()
    if [row["step"] for row in metrics_of(run.folder)] != sorted({*run.steps} | evaluated):
        yield f"metrics.jsonl has the steps {[*rows]}"
        return
    k, sets = config.eval.samples_per_prompt, config.data.eval if isinstance(config.data.eval, dict) else {}
    names = [f"eval/avg@{k}", *(f"eval/{name}/avg@{k}" for name in sets if len(sets) > 1 and not config.tasks)]
    names = [
        *names * (config.reward.correct_at is not None),
        "eval/score",
        *(f"eval/task/{one}/score" for one in config.tasks),
    ]
    names = [*(names if trains else ["validation/loss"]), *({asked.keep_best} - {None, "auto"})]
    for step in sorted(evaluated):
        has_failed_set = any(name.endswith("/undecided") and share == 1 for name, share in rows[step].items())
        expected = [name for name in names if not has_failed_set]
        yield from (f"step {step} lacks {name}" for name in expected if name not in rows[step])
    if trains and (asked.track_kl or config.recipe.kl_coef):
        unmeasured = [step for step in run.steps if must_have_kl(rows[step]) and "policy/kl_k3" not in rows[step]]
        yield from (f"step {step} lacks policy/kl_k3" for step in unmeasured)

    checkpoints, spared = run.numbers("checkpoints/step_*"), kept_for_a_reason(run)
    latest = min(asked.keep_checkpoints, len(run.due(asked.checkpoint_every) | spared))
    if not spared <= checkpoints or not latest <= len(checkpoints) <= len(
        spared | {*sorted(checkpoints)[-asked.keep_checkpoints :]}
    ):
        yield f"checkpoints of steps {sorted(checkpoints)} are kept; asked for {sorted(spared)} and the last {latest}"
    files = {"exports/step_*/hf/*.safetensors": run.due(asked.export_every)}
    files |= (
        {"samples/step_*": {*run.steps}, "samples/eval_*": {step or run.start for step in evaluated}} if trains else {}
    )
    for pattern, steps in files.items():
        if run.numbers(pattern) != steps:
            yield f"{pattern} is there for steps {sorted(run.numbers(pattern))}, not {sorted(steps)}"
    for name, is_asked in (("hf", asked.export), ("adapter", asked.export and config.learner.lora)):
        if any(run.folder.glob(f"{name}/*.safetensors")) != bool(is_asked):
            yield f"{name}/ is {'missing' if is_asked else 'there'}"
    if asked.profile_steps and not any(run.folder.glob("profile/rank_0*")) and not run.warns_of("run.profile_steps"):
        yield "profile/ has no trace"
    if "long.jsonl" in str(config.data.train) and "dropped" not in run.printed:
        yield "long prompts were dropped without a word"


def prompts_of(run):
    """step -> (source, id) of its prompts."""
    files = {step: run.folder / f"samples/step_{step:06d}.jsonl" for step in run.steps}
    return {
        step: [*dict.fromkeys((row["set"], row["prompt_id"]) for row in rows_of(file))] for step, file in files.items()
    }


def _leaves_out_prompts(config):
    return config.recipe.retire_at or config.recipe.skip_zero_variance or config.run.callbacks


def sees_each_prompt_once_an_epoch(stages, sizes):
    """`stages`: the runs that share an order. `sizes`: source -> how many prompts fit, and how many a step has.

    Those too few for a step wait for the next epoch. Recipes that replace prompts draw others besides.
    """
    steps = [prompts for run in stages for prompts in prompts_of(run).values()]
    retires = any(_leaves_out_prompts(run.config) for run in stages)
    replaces = retires or any(run.config.recipe.backfill == "resample" for run in stages)
    for source, (count, quota) in sizes.items():
        if quota % 1:  # its steps differ in size
            total = sum(of == source for prompts in steps for of, _ in prompts)
            if abs(total - quota * len(steps)) > 1 and not replaces:
                yield f"{len(steps)} steps had {total} prompts of {source}, for a share of {quota} a step"
            continue
        size = int(quota)
        for first in range(0, len(steps), count // size):
            epoch = steps[first : first + count // size]
            seen = Counter(name for prompts in epoch for of, name in prompts if of == source or len(sizes) == 1)
            if len(seen) < size * len(epoch) and not retires or seen.total() != size * len(epoch) and not replaces:
                twice = sum(times > 1 for times in seen.values())
                yield f"{len(epoch)} steps of an epoch of {source} had {len(seen)} prompts, {twice} of them twice"


def has_unfinished_rollout(folder):
    begun = [file for file in folder.glob("rollouts/step_*") if file.stat().st_size]
    return any(not file.with_name(file.name.replace("step", "whole")).exists() for file in begun)


def is_as_uninterrupted(resumed, whole):
    config = whole.config
    if whole.command == "train" and not resumed.is_reproducible:  # the oracle checks the resumed run instead
        retires = _leaves_out_prompts(config)
        if config.recipe.backfill != "resample" and not retires:  # else results choose prompts
            yield from _differences("prompts of step", prompts_of(resumed), prompts_of(whole))
        is_a_race = config.schedule.max_staleness or config.environment.name in WITH_CONCURRENT_TURNS
        if not is_a_race and config.model.precision == "fp32":  # only rounding differs
            yield from _differences("response", _responses(resumed), _responses(whole))
        return
    one, other = (
        {(row["step"], k): v for row in metrics_of(run.folder) for k, v in row.items()} for run in (resumed, whole)
    )
    yield from _differences("metric", one, other)
    yield from _differences("file", _results(resumed), _results(whole))


def _responses(run):
    files = run.folder.glob("samples/*")
    return {(file.name, i): (row["response"], row["reward"]) for file in files for i, row in enumerate(rows_of(file))}


def _results(run):
    """What a run has made. A stop saves one more checkpoint, which counts among the latest."""
    patterns = ("samples/*", "hf/*", "adapter/*.safetensors", "exports/*/hf/*", "exports/*/adapter/*.safetensors")
    files = [file for pattern in patterns for file in run.folder.glob(pattern) if file.name != "README.md"]
    found = {str(file.relative_to(run.folder)): hash(file.read_bytes()) for file in files}
    for step in kept_for_a_reason(run):
        if (checkpoint := run.folder / f"checkpoints/step_{step:06d}").exists():
            digests = json.loads((checkpoint / "files.json").read_text())
            found |= {f"{checkpoint.name}/{name}": digests[name] for name in digests if name.endswith(".distcp")}
    return found


def _differences(what, resumed, whole):
    for key in whole | resumed:
        if resumed.get(key) != whole.get(key):
            yield f"{what} {key} is {resumed.get(key)} after the resume, and {whole.get(key)} without"
