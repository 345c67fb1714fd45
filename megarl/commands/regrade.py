"""megarl eval --responses: grade a folder's stored responses with a config's reward, and list what changes."""

import json
from collections import Counter
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

from megarl.config import Config
from megarl.data.sft.stored_responses import DataRows
from megarl.data.tasks import load_tasks
from megarl.loop.preflight.rewards import check_reward
from megarl.monitoring.eval_results import Summary
from megarl.rollout.regrading import Regrader
from megarl.run.early_checks import check_secrets
from megarl.run.privacy import config_record, keep_private
from megarl.run.resume import recorded_config
from megarl.runtime.libraries.versions import recorded_versions
from megarl.runtime.messages.console import PlainConsole
from megarl.runtime.messages.terminal import obeys_accept, printable, shortened
from megarl.runtime.storage.outputs import new_folder
from megarl.runtime.storage.records import CONFIG
from megarl.samples.reader import PROBLEMS, SampleFile, read_samples, selected_files
from megarl.samples.table import StoredGroup, StoredSample, as_line, as_values, by_prompt
from megarl.types import UserError

CHANGED = "changed.jsonl"
SHOWN_CHANGES = 10


@obeys_accept
def regrade(config: Config, folder: Path, steps: range | None, kinds: Sequence[str] | None) -> None:
    """Write the changed samples to run.dir, a new folder, which also holds the last evaluation among them."""
    kinds = kinds or ["eval"]
    files = selected_files(folder, steps, kinds)
    if steps is None:
        files = [file for file in files if file.step == files[-1].step]
    check_secrets(config, "eval")
    problems = load_tasks(config, "eval" if {*kinds} == {"eval"} else "train")
    check_reward(config, "eval", problems)
    out, console = Path(config.run.dir), PlainConsole(soft_wrap=True)
    keep_private(out, config)
    changes, remarks, evaluation = _Changes(), list[str](), list[StoredGroup]()
    with new_folder(out) as partial, Regrader(config, DataRows(config, problems).prompt_of) as regrader:
        if name := regrader.needs_tokens():
            raise UserError(f"{name} takes completion_ids, which aren't stored; evaluate without --responses")
        with (partial / CHANGED).open("w", encoding="utf-8") as changed:
            for file in files:
                before = by_prompt(row for row in read_samples(file, remarks) if row.kind in kinds)
                after = regrader.regraded(before, _steps_done(file))
                changed.writelines(map(changes.add, chain(*before), chain(*after), strict=True))
                evaluation = after if file.kind == "eval" else evaluation
        if len({*map(len, evaluation)}) > 1:  # a crash has cut the last problem short
            evaluation = [group for group in evaluation if len(group) == len(evaluation[0])]
        if evaluation:
            summary = _write_evaluation(config, folder, evaluation, partial)
            console.print(summary.table())
            remarks += summary.remarks()
    if regrader.kept:
        remarks.append(f"{regrader.kept} episodes keep their verdicts: their release didn't store the reward's input")
    for line in [*remarks, *changes.lines(), f"all changes: {out / CHANGED}"]:
        console.print(printable(line))


def _steps_done(file: SampleFile) -> int:
    """Return how many steps the run had trained when it graded the file's samples."""
    return (file.step or 0) - (file.kind != "eval")


def _write_evaluation(config: Config, source: Path, groups: list[StoredGroup], folder: Path) -> Summary:
    """Write the files of an evaluation, with the model and the sampling settings that the responses come from."""
    sampled_with = recorded_config(source)
    model, first = sampled_with.model, groups[0][0]
    if first.step and not (source / PROBLEMS).is_file():
        model = type(model)(path=str(source.absolute() / f"checkpoints/step_{first.step:06d}"))
    sections = {"model": model, "eval": sampled_with.eval, "rollout": sampled_with.rollout}
    config = config.model_copy(update=sections).with_prompt_settings(*sampled_with.prompt_settings)
    summary = Summary(config, groups)
    texts = {
        CONFIG: config_record(config),
        "versions.json": json.dumps(recorded_versions(), indent=2) + "\n",
        "eval.json": json.dumps(summary.as_json(responses=str(source)), indent=2) + "\n",
        PROBLEMS: "".join(as_line(row, ensure_ascii=False) for row in chain(*groups)),
    }
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8", errors="replace")
    return summary


class _Changes:
    """Counts the samples whose verdict or reward has changed."""

    def __init__(self) -> None:
        self._samples = self._rescored = 0
        self._transitions = Counter[str]()
        self._examples: list[str] = []

    def add(self, before: StoredSample, after: StoredSample) -> str:
        """Return the sample's line for changed.jsonl, or an empty string if nothing has changed."""
        self._samples += 1
        if (before.status, before.reward) == (after.status, after.reward):
            return ""
        if before.status is after.status:
            self._rescored += 1
        else:
            transition = f"{before.status} -> {after.status}"
            self._transitions[transition] += 1
            if len(self._examples) < SHOWN_CHANGES:
                response = after.reason or after.response[-60:]
                self._examples.append(
                    f"  {after.row_id or after.prompt_id}, sample {after.sample}: {transition}, ground truth "
                    f"{shortened(after.answer)!r}: {response!r}"
                )
        earlier = {"status_before": before.status, "reward_before": before.reward}
        return json.dumps(as_values(after) | earlier, default=str) + "\n"

    def lines(self) -> list[str]:
        counts = ", ".join(f"{count:,} {transition}" for transition, count in self._transitions.most_common())
        head = f"{self._transitions.total():,} of {self._samples:,} verdicts changed" + (
            f": {counts}" if counts else ""
        )
        rescored = [f"{self._rescored:,} samples keep their verdict with another reward"] if self._rescored else []
        return [head, *self._examples, *rescored]
