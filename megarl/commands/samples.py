"""megarl samples: write the samples of a run or an evaluation as one table, or as data for SFT or DPO."""

import argparse
import os
import shlex
import sys
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from megarl.commands.help import HelpFormatter
from megarl.commands.selection import add_selection
from megarl.runtime.files import path, writing
from megarl.runtime.messages.terminal import printable
from megarl.runtime.storage.outputs import publish, scratch
from megarl.samples import KINDS
from megarl.samples.export import write_jsonl, write_parquet
from megarl.samples.reader import SampleFile, read_samples, selected_files
from megarl.samples.table import StoredSample
from megarl.types import RewardStatus, UserError

EXAMPLES = """\
examples:
  megarl samples runs/x --out x.parquet
  megarl samples runs/x --kind eval --step 100 --status wrong --out wrong.jsonl
  megarl samples evals/x --best 2 --out raft.jsonl
  megarl samples runs/x --pairs --out pairs.jsonl
"""


def main(arguments: list[str], program: str) -> None:
    options = _parse(arguments, program)
    folder, out = options.folder, options.out
    is_data = options.best or options.pairs
    suffixes = (".jsonl",) if is_data else (".jsonl", ".parquet")
    if out.suffix not in suffixes:
        raise UserError(f"--out {out}: should end in {' or '.join(suffixes)}")
    if os.path.lexists(out):
        raise UserError(f"{out} exists; name another --out")
    files = selected_files(folder, options.step, options.kind or KINDS)
    if is_data:
        is_evaluation = files[0].step is None
        if is_evaluation and not (options.kind or options.set):
            _check_not_held_out(folder)
        options.kind = options.kind or (["eval"] if is_evaluation else ["train", "greedy"])
        files = selected_files(folder, options.step, options.kind)
    if options.best:
        options.status = options.status or [RewardStatus.CORRECT, RewardStatus.SCORED]
    remarks: list[str] = []
    rows = _filtered(files, options, remarks)
    with writing(out, "or name another --out"), scratch(out.parent, out.name) as temporary:
        partial = temporary / out.name
        if options.best:
            summary = _write_best(rows, folder, options.best, partial, out)
        elif options.pairs:
            summary = _write_pairs(rows, folder, partial, out)
        else:
            write = write_parquet if out.suffix == ".parquet" else write_jsonl
            summary = f"{out}: {write(rows, partial):,} samples"
        publish(partial, out, replace=True)
    for remark in remarks:
        print(printable(f"megarl: {remark}"), file=sys.stderr)
    print(summary)


def _parse(arguments: list[str], program: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=program, description=__doc__, epilog=EXAMPLES, formatter_class=HelpFormatter)
    parser.add_argument("folder", type=path, metavar="FOLDER", help="of a run or an evaluation")
    parser.add_argument("--out", type=path, required=True, metavar="FILE", help="a new .parquet or .jsonl file")
    add_selection(parser, "all", "all; with --best or --pairs, a run's held-out and added samples are left out")
    parser.add_argument("--set", nargs="+", metavar="NAME", help="only these sources or evaluation sets")
    verdicts = [*map(str, RewardStatus)]
    text = f"only these verdicts: {', '.join(verdicts)}; default: all; with --best, correct and scored"
    parser.add_argument("--status", nargs="+", choices=verdicts, metavar="VERDICT", help=text)
    text = "write the N best distinct responses of each prompt, as data for megarl sft"
    data = parser.add_mutually_exclusive_group()
    data.add_argument("--best", type=int, metavar="N", help=text)
    data.add_argument(
        "--pairs", action="store_true", help="write each prompt's best and worst response, as data for DPO"
    )
    options = parser.parse_args(arguments)
    if options.best is not None and options.best < 1:
        raise UserError(f"--best {options.best}: expected 1 or more responses of each prompt")
    return options


def _filtered(files: list[SampleFile], options: argparse.Namespace, remarks: list[str]) -> Iterator[StoredSample]:
    """Yield the chosen samples. Raises UserError at the end if there was none, or none of a set."""
    wanted_sets, sets, count = options.set, set[str](), 0
    kinds, statuses = options.kind, options.status
    for row in chain.from_iterable(read_samples(file, remarks) for file in files):
        sets.add(row.set)
        if (wanted_sets and row.set not in wanted_sets) or (kinds and row.kind not in kinds):
            continue
        if not statuses or row.status in statuses:
            count += 1
            yield row
    if unknown := sorted({*(wanted_sets or ())} - sets):
        raise UserError(f"--set {unknown[0]}: these samples have no such set; name {' or '.join(sorted(sets))}")
    if not count:
        raise UserError(f"{options.folder} has no such samples; name other steps, kinds or verdicts")


def _check_not_held_out(evaluation: Path) -> None:
    """Raise UserError for an evaluation within a training run's folder that has one of the run's held-out sets."""
    from megarl.run.resume import held_by, recorded_config

    def sets_of(folder: Path) -> set[str]:
        return {one.name for task in recorded_config(folder).of_tasks.values() for one in task.data.eval_sets}

    for run in (parent.parent for parent in evaluation.resolve().parents if parent.name in ("evaluations", "regraded")):
        if held_by(run) in ("train", "sft", "dpo") and (shared := sets_of(run) & sets_of(evaluation)):
            raise UserError(f"{min(shared)} is a held-out set of the run {run}; to train on it anyway, add --kind eval")


def _write_best(rows: Iterator[StoredSample], folder: Path, count: int, partial: Path, out: Path) -> str:
    """Write demonstrations, and return their number with the command that trains on them."""
    from megarl.data.sft.stored_responses import (  # the data's readers take time to import
        best_responses,
        demonstrations,
    )
    from megarl.run.resume import recorded_config

    config, best = recorded_config(folder), best_responses(rows, count)
    if not best:
        raise UserError(f"{folder}: none of these responses is finished and has a score; name another --status")
    write_jsonl(demonstrations(best, config), partial)
    prompt_key, answer_key = ("messages", "messages") if config.data.chat_template else ("prompt", "completion")
    keys = [f"data.train={out}", f"data.prompt_key={prompt_key}", f"data.answer_key={answer_key}"]
    keys += ["data.answer_pattern=null"] if config.data.answer_pattern else []
    prompts = len({(row.set, row.prompt_id) for row in best})
    return f"{out}: {len(best):,} responses to {prompts:,} prompts. To train: megarl sft CONFIG {shlex.join(keys)}"


def _write_pairs(rows: Iterator[StoredSample], folder: Path, partial: Path, out: Path) -> str:
    """Write preference pairs, and return their number with the command that makes a config for them."""
    from megarl.data.sft.stored_pairs import best_and_worst, preference_rows
    from megarl.run.resume import recorded_config

    pairs = best_and_worst(rows)
    if not pairs:
        raise UserError(f"{folder}: no prompt has two finished responses with different rewards; sample more of each")
    write_jsonl(preference_rows(pairs, recorded_config(folder)), partial)
    return f"{out}: {len(pairs):,} pairs. To train: megarl dpo CONFIG {shlex.quote(f'data.train={out}')}"
