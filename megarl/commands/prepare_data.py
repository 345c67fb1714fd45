"""Prepare training data: read, deduplicate, decontaminate, drop over-long prompts, split, and account for every row."""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from contextlib import suppress
from typing import NoReturn

from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table

from megarl.commands.help import HelpFormatter
from megarl.config import Config, DataConfig, load_config
from megarl.config.published import SETTINGS
from megarl.config.sections import place
from megarl.data.benchmarks import BOXED, EVALUATION_SETS, LIST, TRAINING_SETS, Layout, ProblemSet, training_set
from megarl.data.decontamination import NGRAM
from megarl.data.prepare import REASONS, Preparation, prepare
from megarl.data.sources import is_file_name
from megarl.runtime.console import PlainConsole
from megarl.runtime.files import path
from megarl.runtime.terminal import error_lines
from megarl.types import UserError

EXAMPLES = """\
FILE.jsonl trains as it is: megarl train CONFIG data.train=FILE.jsonl. Beside it lie FILE.manifest.json,
FILE.dropped.jsonl (every dropped row and why) and, with --eval-fraction, FILE.eval.jsonl.

examples:
  megarl prepare-data numina --out data/numina.jsonl --config my.yaml \\
      --decontaminate math500 minerva olympiadbench
  megarl prepare-data problems.parquet --out data/mine.jsonl \\
      --problem-column text --answer-column solution --answer-rule boxed \\
      --tokenizer models/llama-3.2-3b-instruct --setting paper
"""


def main(arguments: list[str] | None = None, name: str = "prepare_data") -> None:
    """Run the command. Its error messages begin with `name`."""
    options = _parser(name).parse_args(arguments)
    try:
        job = _job(options)
        with _Watch() as watch:
            manifest = prepare(job, watch.advance)
        _show(job, manifest, options.config)
    except (UserError, OSError) as error:
        for line in error_lines(str(error)):
            print(f"{name}: error: {line}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print(f"{name}: interrupted; nothing was written", file=sys.stderr)
        sys.exit(130)


class _Parser(argparse.ArgumentParser):
    """A parser that reports a mistake in one line, without the usage."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: error: {message}\n")


def _parser(name: str) -> argparse.ArgumentParser:
    parser = _Parser(prog=name, description=__doc__, epilog=EXAMPLES, formatter_class=HelpFormatter)
    presets = ", ".join(TRAINING_SETS)
    parser.add_argument(
        "source", type=place, metavar="SOURCE", help=f"file, folder or pattern of files, hub set, or {presets}"
    )
    parser.add_argument("--out", type=path, required=True, metavar="FILE.jsonl")
    read = parser.add_argument_group("reading")
    read.add_argument("--preset", choices=[*TRAINING_SETS, "generic"], help="columns of a known set (default: generic)")
    read.add_argument("--subset", help="configuration name of a hub data set")
    read.add_argument("--split", help="split of a hub data set (default: train)")
    read.add_argument("--problem-column", help="default: question, else data.prompt_key of --config")
    read.add_argument("--answer-column", help="default: answer, else data.answer_key of --config; null: none")
    read.add_argument("--answer-rule", help="boxed (the last \\boxed), list, or a regular expression with a group")
    read.add_argument("--limit", type=_positive, metavar="N", help="read the first N rows")
    drop = parser.add_argument_group("dropping")
    drop.add_argument("--config", help="take tokenizer, templates, max_prompt_tokens and reward from a megarl config")
    drop.add_argument("--setting", choices=SETTINGS, help="the prompt template and limit of a published setting")
    drop.add_argument(
        "--tokenizer", type=place, metavar="MODEL", help="folder or hub name of the model whose tokens count"
    )
    drop.add_argument("--max-prompt-tokens", type=_positive, metavar="N", help="drop longer prompts (default: 1024)")
    drop.add_argument(
        "--decontaminate",
        nargs="+",
        default=[],
        metavar="SET",
        help=f"evaluation sets, as in data.eval: {', '.join(EVALUATION_SETS)}, NAME=FILE, or a file",
    )
    drop.add_argument("--ngram", type=_positive, default=NGRAM, help=f"n-gram length, in words (default: {NGRAM})")
    drop.add_argument(
        "--evaluation", type=path, metavar="RUN", help="run.dir of a megarl eval of these problems: drop by difficulty"
    )
    drop.add_argument(
        "--pass-rate",
        nargs=2,
        type=_rate,
        default=Preparation.pass_rate,
        metavar=("LEAST", "MOST"),
        help="pass-rate range of the problems to keep (default: 0.01 0.99, those solved sometimes)",
    )
    split = parser.add_argument_group("splitting")
    split.add_argument("--eval-fraction", type=_fraction, default=0.0, metavar="F", help="fraction to hold out")
    split.add_argument("--seed", type=int, default=0, help="random seed of the split")
    return parser


def _job(options: argparse.Namespace) -> Preparation:
    if options.out.suffix != ".jsonl":
        raise UserError(f"--out {options.out}: should end in .jsonl")
    named = training_set(options.source)
    for option in ("subset", "split"):
        if getattr(options, option) and is_file_name(options.source):
            raise UserError(
                f"--{option} {getattr(options, option)}: {options.source} is a file; this option is for hub data sets"
            )
    preset = options.preset or (options.source.partition("@")[0] if named else "generic")
    columns = (options.problem_column, options.answer_column, options.answer_rule)
    config = load_config(options.config) if options.config else None
    if preset == "generic":
        rule = BOXED if options.answer_rule == "boxed" else options.answer_rule
        if rule not in (None, BOXED, LIST):
            _check_pattern(rule)
        problem_set = ProblemSet(
            options.source, options.subset, options.split or "train", _layouts(options, rule, config)
        )
    elif any(columns):
        raise UserError(f"--preset {preset} knows the columns; use --preset generic to name your own")
    else:
        known = TRAINING_SETS[preset]
        subset = options.subset or (known.subset if named else None)
        problem_set = ProblemSet(known.hub, subset, options.split or known.split, known.layouts)
    prompts, tokenizer = _prompts(options, config)
    return Preparation(
        source=problem_set.on_hub(options.source) if named else options.source,
        out=options.out,
        problem_set=problem_set,
        limit=options.limit,
        decontaminate=tuple(options.decontaminate),
        ngram=options.ngram,
        evaluation=options.evaluation,
        pass_rate=tuple(options.pass_rate),
        eval_fraction=options.eval_fraction,
        seed=options.seed,
        prompts=prompts,
        tokenizer=tokenizer,
        reward=config.reward if config else None,
        keeps_all_columns=bool(config and config.reads_rows and config.reward.name != "code"),
    )


def _layouts(options: argparse.Namespace, rule: str | None, config: Config | None) -> tuple[Layout, ...]:
    """Return the layout of the flags, whose defaults are `question` and `answer`, and then that of the config."""
    defaults: list[tuple[str, str | None, str | None]] = [("question", "answer", None)]
    if config:
        defaults.append((config.data.prompt_key, config.data.answer_key, config.data.answer_pattern))
    layouts = []
    for problem, answer, pattern in defaults:
        column = None if options.answer_column == "null" else options.answer_column or answer
        layouts.append(Layout((options.problem_column or problem,), column, rule or pattern))
    return tuple(dict.fromkeys(layouts))


def _check_pattern(pattern: str) -> None:
    try:
        groups = re.compile(pattern).groups
    except re.error as error:
        raise UserError(f"--answer-rule {pattern}: not a regular expression ({error})") from None
    if not groups:
        raise UserError(f"--answer-rule {pattern}: needs one group, e.g. '#### (.*)'")


def _prompts(options: argparse.Namespace, config: Config | None) -> tuple[DataConfig | None, str | None]:
    """Return the settings that turn problems into prompts, and the model whose tokens measure them."""
    if options.config and options.setting:
        raise UserError("--setting is part of a config; give --config or --setting")
    tokenizer = options.tokenizer
    if config:
        prompts, tokenizer = config.data, tokenizer or config.model.path
    else:
        published = SETTINGS[options.setting]["data"] if options.setting else {}
        prompts = DataConfig(train=options.source, **published)
    if not tokenizer:
        if options.setting or options.max_prompt_tokens:
            raise UserError("--tokenizer is required to measure prompts (--setting, --max-prompt-tokens)")
        return None, None
    if options.max_prompt_tokens:
        prompts = prompts.model_copy(update={"max_prompt_tokens": options.max_prompt_tokens})
    return prompts, tokenizer


class _Watch:
    """Show progress and the time left: a bar on a terminal, else a line every 20 seconds."""

    EVERY = 20.0

    def __init__(self) -> None:
        self._console = PlainConsole(stderr=True)
        self._doing, self._started, self._said = "", 0.0, 0.0
        columns = (BarColumn(bar_width=24), TimeElapsedColumn(), TextColumn("left"), TimeRemainingColumn())
        self._bar = Progress(TextColumn("{task.description}"), *columns, console=self._console, transient=True)
        self._task = self._bar.add_task("reading", total=None)

    def advance(self, doing: str, rows: int, done: int, total: int | None) -> None:
        now = time.monotonic()
        if doing != self._doing:
            self._doing, self._started, self._said = doing, now, now
            self._bar.reset(self._task)
        if self._console.is_terminal:
            if rows % 100 == 0:
                self._bar.update(self._task, description=f"{rows:,} rows {doing}", completed=done, total=total)
        elif now - self._said > self.EVERY:
            self._said, elapsed = now, now - self._started
            left = f", about {elapsed / done * (total - done):.0f} s left" if total and done else ""
            self._console.print(f"{rows:,} rows {doing}, {elapsed:.0f} s{left}")

    def __enter__(self) -> _Watch:
        if self._console.is_terminal:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._console.is_terminal:
            self._bar.stop()


def _show(job: Preparation, manifest: dict, config: str | None) -> None:
    counts = manifest["counts"]
    table = Table(title=f"{job.source} -> {job.out}", title_justify="left", show_header=False)
    table.add_row("read", f"{counts['read']:,}")
    for reason in REASONS:
        table.add_row(reason.replace("_", " "), f"{counts[reason]:,}")
    table.add_section()
    for kind in ("train", "eval"):
        table.add_row(kind, f"{counts[kind]:,}")
    console = PlainConsole(soft_wrap=True)
    console.print(table)
    if manifest["duplicates_with_another_answer"]:
        console.print(
            f"{manifest['duplicates_with_another_answer']} duplicates have a different answer from their first "
            "occurrence"
        )
    with job.out.open(encoding="utf-8") as file:
        has_answers = "answer" in json.loads(file.readline())
    console.print(f"train with data.train={job.out}{_overrides(config, has_answers)}")


def _overrides(config: str | None, has_answers: bool) -> str:
    """Return the overrides that a config needs to read the columns written here."""
    if not config:
        return "" if has_answers else " data.answer_key=null"
    data = load_config(config).data
    plain = {key: DataConfig.model_fields[key].default for key in ("prompt_key", "answer_key", "answer_pattern")}
    plain["answer_key"] = plain["answer_key"] if has_answers else None
    changed = {key: value for key, value in plain.items() if getattr(data, key) != value}
    return "".join(f" data.{key}={'null' if value is None else value}" for key, value in changed.items())


def _positive(text: str) -> int:
    with suppress(ValueError):
        if (value := int(text)) >= 1:
            return value
    raise argparse.ArgumentTypeError(f"{text!r} should be a whole number of at least 1")


def _rate(text: str) -> float:
    with suppress(ValueError):
        if 0 <= (value := float(text)) <= 1:
            return value
    raise argparse.ArgumentTypeError(f"{text!r} should be a number from 0 to 1")


def _fraction(text: str) -> float:
    with suppress(ValueError):
        if 0 <= (value := float(text)) < 1:
            return value
    raise argparse.ArgumentTypeError(f"{text!r} should be a number from 0 to below 1")
