"""Prepare training data: read, deduplicate, decontaminate, drop over-long prompts, split, and account for every row."""

import argparse
import os
import re
import shlex
import sys
import time
from contextlib import suppress
from itertools import islice
from typing import NoReturn

from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table

from megarl.commands.help import HelpFormatter
from megarl.commands.prepare_data.preparation import Preparation
from megarl.commands.prepare_data.prepare import REASONS, prepare
from megarl.commands.prepare_data.prepared_rows import overrides_of
from megarl.config import Config, DataConfig, load_config
from megarl.config.mistakes import validated
from megarl.config.overrides import apply_overrides
from megarl.config.published import SETTINGS
from megarl.config.run import RunConfig
from megarl.config.section import data_source, place
from megarl.data.benchmarks import BOXED, EVALUATION_SETS, LIST, TRAINING_SETS, Layout, ProblemSet, training_set
from megarl.data.checks.unusable import FIRST_ROWS
from megarl.data.columns import Row, value_of
from megarl.data.decontamination import NGRAM
from megarl.data.placeholders import whole_template
from megarl.data.readers.folders import is_file_name
from megarl.data.readers.splits import is_selection
from megarl.data.sources import Rows
from megarl.runtime.files import path
from megarl.runtime.messages.console import PlainConsole
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accepting, error_lines, findings_of
from megarl.types import UserError

EXAMPLES = """\
FILE.jsonl trains as it is: megarl train CONFIG data.train=FILE.jsonl. Beside it lie FILE.manifest.json,
FILE.dropped.jsonl (every dropped row and why) and, with --eval-fraction, FILE.eval.jsonl.

examples:
  megarl prepare-data numina --out data/numina.jsonl --config my.yaml \\
      --decontaminate math500 minerva olympiadbench --ngram 13
  megarl prepare-data problems.parquet --out data/mine.jsonl \\
      --problem-column text --answer-column solution --answer-rule boxed \\
      --tokenizer models/llama-3.2-3b-instruct --setting paper
"""


def main(arguments: list[str] | None = None, name: str = "prepare_data") -> None:
    """Run the command. Its error messages begin with `name`."""
    arguments = sys.argv[1:] if arguments is None else arguments
    overrides = [argument for argument in arguments if argument.startswith("run.accept=")]
    options = _parser(name).parse_args([argument for argument in arguments if argument not in overrides])
    try:
        config, prefix = _task_of(load_config(options.config), options.source) if options.config else (None, "")
        with accepting(_accepted(config, overrides)):
            job = _job(options, config)
            with _Watch() as watch:
                manifest = prepare(job, watch.advance)
        _show(job, manifest, prefix)
    except (UserError, OSError) as error:
        for line in error_lines(str(error)):
            print(f"{name}: error: {line}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print(f"{name}: interrupted; nothing was written", file=sys.stderr)
        sys.exit(130)


def _accepted(config: Config | None, overrides: list[str]) -> list[Harmful]:
    """Return run.accept, which the command takes from its last such argument or else from --config."""
    values = {"run": {"accept": config.run.accept if config else []}}
    apply_overrides(values, overrides)
    return validated(RunConfig, values["run"], ("run",)).accept


class _Parser(argparse.ArgumentParser):
    """A parser that reports a mistake in one line, without the usage."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: error: {message}\n")


def _parser(name: str) -> argparse.ArgumentParser:
    parser = _Parser(prog=name, description=__doc__, epilog=EXAMPLES, formatter_class=HelpFormatter)
    presets = ", ".join(TRAINING_SETS)
    parser.add_argument(
        "source", type=data_source, metavar="SOURCE", help=f"file, folder or pattern of files, hub set, or {presets}"
    )
    parser.add_argument("--out", type=path, required=True, metavar="FILE.jsonl")
    read = parser.add_argument_group("reading")
    read.add_argument("--preset", choices=[*TRAINING_SETS, "generic"], help="columns of a known set (default: generic)")
    read.add_argument("--subset", help="configuration name of a hub data set")
    read.add_argument("--split", help="split of a hub data set (default: train)")
    read.add_argument("--problem-column", help="default: data.prompt_key of --config, else question")
    read.add_argument("--answer-column", help="default: data.answer_key of --config, else answer; null: none")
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
    text = f"also drop problems that overlap with an evaluation problem by n-grams of N words, e.g. {NGRAM}"
    drop.add_argument("--ngram", type=_positive, metavar="N", help=text)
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


def _task_of(config: Config, source: str) -> tuple[Config, str]:
    """Return the config of the task that trains on the source, and the prefix of its keys; else the whole config."""
    for name, task in config.of_tasks.items():
        if name and _trains_on(task, source):
            return task, f"tasks.{name}."
    return config, ""


def _trains_on(config: Config, source: str) -> bool:
    sources = config.data.train if isinstance(config.data.train, list) else config.data.train_shares
    return os.path.abspath(source) in map(os.path.abspath, sources)


def _take_selection(options: argparse.Namespace, data: DataConfig) -> None:
    """Read the rows that the config trains on, unless flags name others."""
    options.split = options.split or data.train_split
    if not is_file_name(options.source) and not training_set(options.source):
        options.subset = options.subset or data.subset


def _job(options: argparse.Namespace, config: Config | None) -> Preparation:
    if options.out.suffix != ".jsonl":
        raise UserError(f"--out {options.out}: should end in .jsonl")
    named = training_set(options.source)
    for option in ("subset", "split"):
        if getattr(options, option) and is_file_name(options.source) and "[" not in getattr(options, option):
            raise UserError(
                f"--{option} {getattr(options, option)}: {options.source} is a file; this option is for hub data sets"
            )
    if config and _trains_on(config, options.source):
        _take_selection(options, config.data)
    preset = options.preset or (options.source.partition("@")[0] if named else "generic")
    columns = (options.problem_column, options.answer_column, options.answer_rule)
    if preset == "generic":
        rule = BOXED if options.answer_rule == "boxed" else options.answer_rule
        if rule not in (None, BOXED, LIST):
            _check_pattern(rule)
        problem_set = ProblemSet(
            options.source, options.subset, options.split or "train", (_layout(options, rule, config),)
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
        keeps_all_columns=bool(config and _reads_any_column(config)),
        environment=config.environment if config else None,
    )


def _reads_any_column(config: Config) -> bool:
    """Return whether a function may read any column; those of the code reward are known."""
    if config.reward.name == "code" and not config.tasks:
        return config.has_episodes or bool(config.training_functions or config.recipe.teacher_prompt)
    return config.reads_rows


def _layout(options: argparse.Namespace, rule: str | None, config: Config | None) -> Layout:
    """Return the layout of the flags. Their defaults are the config's keys or, if the source's first rows aren't of
    that layout, `question` and `answer`."""
    defaults: list[tuple[str, str | None, str | None]] = [("question", "answer", None)]
    if config:
        defaults.insert(0, (config.data.prompt_key, config.data.answer_key, config.data.answer_pattern))
    template = whole_template(config.data) if config else ""
    layouts = []
    for problem, answer, pattern in defaults:
        column = None if options.answer_column == "null" else options.answer_column or answer
        columns = (options.problem_column or problem,)
        layouts.append(Layout(columns, column, rule or pattern, template=template, takes_prefill=True))
    if len(set(layouts)) == 1:
        return layouts[0]
    rows = Rows("SOURCE", options.source, options.subset, options.split or "train", streaming=True)
    rows.expected = {column for layout in layouts for column in layout.columns}
    fitting: set[Layout] = set()

    def search() -> None:
        for _, row in islice(rows, min(options.limit or FIRST_ROWS, FIRST_ROWS)):
            fitting.update(layout for layout in layouts if _fits(layout, row))
            if layouts[0] in fitting:
                return

    findings_of(search)  # preparing repeats the source's warnings
    return next((layout for layout in layouts if layout in fitting), layouts[0])


def _fits(layout: Layout, row: Row) -> bool:
    if not layout.fits(row) or layout.answer is None or layout.rule in (None, BOXED, LIST):
        return layout.fits(row)
    answer = value_of(row, layout.answer)
    return not isinstance(answer, str) or answer.startswith("[{") or bool(re.search(str(layout.rule), answer))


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


def _show(job: Preparation, manifest: dict, prefix: str) -> None:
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
    if unmeasured := (manifest["difficulty"] or {}).get("unmeasured"):
        console.print(f"{unmeasured:,} rows are missing from the evaluation or have no verdict there, and are kept")
    if manifest["duplicates_with_another_answer"]:
        console.print(
            f"{manifest['duplicates_with_another_answer']} duplicates have a different answer from their first "
            "occurrence"
        )
    if overlapping := manifest["decontamination"]["kept_overlapping"]:
        console.print(
            f"{overlapping:,} kept rows share much of their text with an evaluation problem, as near copies or as "
            f"other questions about the same text; to drop them, add --ngram {NGRAM}"
        )
    data = job.prompts or DataConfig(train=job.source)
    overrides = {"train": str(job.out)} | overrides_of(data, job.problem_set.layouts)
    if is_selection(data.train_split):  # which the output must not be sliced by again
        overrides["train_split"] = "train"
    changes = [
        f"{prefix}data.{key}={value or 'null'}"
        for key, value in overrides.items()
        if key == "train" or getattr(data, key) != value
    ]
    console.print(f"train with {shlex.join(changes)}")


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
