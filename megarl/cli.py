"""The command line: megarl train | sft | eval | study CONFIG [section.key=value ...], and the other commands."""

from __future__ import annotations

import argparse
import importlib
import io
import os
import select
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from megarl.commands.help import HelpFormatter
from megarl.config import Config, load_config
from megarl.config.shipped import CONFIGS, copy_config
from megarl.data.prompts import Splits
from megarl.preflight import check_run
from megarl.run.launcher import found_by_launch, launch
from megarl.run.resume import run_folder
from megarl.run.stopping import Stopped, got_sigterm
from megarl.runtime.files import path, refusal
from megarl.runtime.machine import raise_file_limit
from megarl.runtime.rank import (
    LOST_A_RANK,
    USER_ERROR,
    is_loss_of_a_rank,
    join_launcher,
    launched_by_megarl,
    leave_launcher,
    say_last_words,
)
from megarl.types import UserError


def _reader_is_gone() -> bool:
    """Return whether the program that reads standard output, such as head, has ended."""
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)  # report errors only
    if not poll.poll(0):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout once more when it ends
    return True


def main(arguments: list[str] | None = None) -> None:
    arguments = sys.argv[1:] if arguments is None else arguments
    if isinstance(sys.stdout, io.TextIOWrapper):  # its encoding may lack characters of a response or a path
        sys.stdout.reconfigure(errors="backslashreplace")
    options = argparse.Namespace()
    try:
        if arguments[:1] and arguments[0] in TOOLS:
            _work_alone()
            return importlib.import_module(TOOLS[arguments[0]]).main(arguments[1:], f"megarl {arguments[0]}")
        options = _parse(arguments)
        if options.command not in ON_RANKS:
            _work_alone()
        if options.command in RUNS:
            _run(options, arguments)
        else:
            COMMANDS[options.command](options)
    except UserError as error:
        _fail(str(error), USER_ERROR)
    except Stopped as stopped:
        sys.exit(stopped.status)
    except KeyboardInterrupt:
        _fail("interrupted", 130)
    except Exception as error:
        if isinstance(error, BrokenPipeError) and _reader_is_gone():
            sys.exit(1)
        expected = type(error).__module__.startswith("megarl.")
        if not expected and (why := refusal(error, getattr(options, "folder", None))):
            _fail(why, 1)
        status = LOST_A_RANK if is_loss_of_a_rank(error) else 1
        if expected or (status == LOST_A_RANK and got_sigterm()):
            _fail(str(error), status)
        _fail(f"{type(error).__name__}: {error}", status, traceback.format_exc())


def _work_alone() -> None:
    """Prepare for a command of one process. Ended by SIGTERM, as by a batch system, it cleans up as if interrupted."""
    leave_launcher()
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def _run(options: argparse.Namespace, arguments: list[str]) -> None:
    """Run a command that takes the config of one run, on the ranks it needs."""
    is_rank = options.command in ON_RANKS and join_launcher()
    config = load_config(options.config, options.overrides)
    options.folder = Path(config.run.dir)  # the folder that the command writes to
    resume = getattr(options, "resume", False)
    raise_file_limit()
    problems: Splits = {}  # stays empty on ranks that don't need them
    with ExitStack() as held:
        if options.command in ON_RANKS and (not is_rank or os.environ["RANK"] == "0"):
            problems = found_by_launch() if launched_by_megarl() else check_run(config, options.command, resume)
            if not is_rank:
                launch(config, arguments, problems)
                return
            held.enter_context(run_folder(config, options.command, resume, problems))
        RUNS[options.command](config, resume, problems)


def _train(config: Config, resume: bool, problems: Splits) -> None:
    from megarl.train import train

    train(config, problems, resume)


def _sft(config: Config, resume: bool, problems: Splits) -> None:
    from megarl.sft import sft

    sft(config, problems, resume)


def _eval(config: Config, resume: bool, problems: Splits) -> None:
    from megarl.evaluate import evaluate

    evaluate(config)


def _plan(options: argparse.Namespace) -> None:
    from megarl.planner.search import plan

    plan(options, load_config(options.config, options.overrides))


def _study(options: argparse.Namespace) -> None:
    from megarl.study.study import study

    study(options.config, options.scale, options.overrides, report_only=options.report)


def _init(options: argparse.Namespace) -> None:
    if options.data is None:
        if options.out or options.subset or options.gpus is not None:
            raise UserError(
                "--out, --subset and --gpus are for megarl init MODEL DATA; megarl's configs are what they are"
            )
        if path(options.name).is_dir():
            raise UserError(f"megarl init {options.name} DATA: the problems to train it on are missing")
        copy = copy_config(options.name)
        command = next((command for command in ("study", "eval", "sft") if command in options.name), "train")
        print(f"{copy} is here; edit it, then megarl {command} {copy}")
        return
    from megarl.commands.init import write_config

    print(write_config(options.name, options.data, options.out or Path("mine.yaml"), options.gpus, options.subset))


def _recipes(options: argparse.Namespace) -> None:
    from rich.console import Console

    from megarl.algorithms.listing import compare, list_all, show

    console = Console(highlight=False)
    match options.words:
        case []:
            console.print(list_all())
        case ["diff", left, right]:
            console.print(compare(left, right))
        case [name] if name != "diff":
            console.print(show(name))
        case _:
            raise UserError("expected megarl recipes, megarl recipes NAME, or megarl recipes diff NAME NAME")


def _doctor(options: argparse.Namespace) -> None:
    from megarl.commands.doctor import doctor

    sys.exit(not doctor(options.config, options.overrides, options.json))


def _status(options: argparse.Namespace) -> None:
    from megarl.report.status import show_status

    show_status(options.run, options.json)


RUNS: dict[str, Callable[[Config, bool, Splits], None]] = {"train": _train, "sft": _sft, "eval": _eval}
ON_RANKS = (
    "train",
    "sft",
)  # commands that run on several ranks; eval is one process with engines and checks of its own
COMMANDS: dict[str, Callable[[argparse.Namespace], None]] = {
    "plan": _plan,
    "study": _study,
    "recipes": _recipes,
    "init": _init,
    "doctor": _doctor,
    "status": _status,
}
TOOLS = {  # modules that parse their own arguments
    "prepare-data": "megarl.commands.prepare_data",
    "convert": "megarl.commands.convert",
    "diff": "megarl.commands.diff",
    "prove-resume": "megarl.commands.prove_resume",
    "report": "megarl.commands.report",
}


EXAMPLES = {
    "train": ["megarl train quickstart recipe=grpo optim.lr=2e-4 run.dir=runs/grpo", "megarl train my.yaml --resume"],
    "sft": ["megarl sft mine.yaml data.train=solved.jsonl data.answer_key=solution"],
    "eval": ["megarl eval eval_paper model.path=runs/x run.dir=runs/x_eval"],
    "plan": ["megarl plan qwen3_32b --gpus 64 --gpu h100"],
    "study": ["megarl study study_minimal --scale smoke", "megarl study my_study.yaml study.recipes='[grpo, raft_pp]'"],
    "doctor": ["megarl doctor", "megarl doctor my.yaml learner.world_size=8"],
    "status": ["megarl status runs/x", "megarl status runs/x --json"],
    "recipes": ["megarl recipes grpo", "megarl recipes diff grpo reinforce_rej"],
    "init": ["megarl init quickstart", "megarl init models/qwen3-4b problems.jsonl --out mine.yaml"],
}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="megarl",
        description="Reinforcement learning for LLM reasoning on Megatron-Core.",
        epilog="examples:\n  megarl doctor\n  megarl train quickstart",
        formatter_class=HelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def add(name: str, text: str) -> argparse.ArgumentParser:
        epilog = "\n  ".join(["examples:", *EXAMPLES[name]])
        return commands.add_parser(name, help=text, description=text, epilog=epilog, formatter_class=HelpFormatter)

    for name, text in (
        (
            "train",
            "train a policy with verifiable rewards; starts its ranks itself, or joins those of torchrun or srun",
        ),
        ("sft", "fine-tune on demonstrations (prompt and response columns of data.train)"),
        ("eval", "avg@k and pass@k of model.path (Hugging Face folder or checkpoint) on data.eval; again: goes on"),
        ("plan", "which layouts of a training run fit so many GPUs, and how long a step takes; needs no GPU"),
        ("study", "train every recipe of a study with every seed, then write its report; resumes where it was"),
        ("doctor", "what this machine has, and what won't work on it; with a config also what train would refuse"),
    ):
        command = add(name, text)
        command.add_argument(
            "config",
            nargs="?" if name == "doctor" else None,
            help=f"YAML file, or one of megarl's own: {', '.join(CONFIGS)}",
        )
        command.add_argument(
            "overrides", nargs="*", default=[], metavar="section.key=value", help="e.g. recipe=grpo optim.lr=2e-4"
        )
        if name in ON_RANKS:
            command.add_argument("--resume", action="store_true", help="go on from the run's latest checkpoint, if any")
        if name == "plan":
            command.add_argument("--gpus", type=int, default=8, metavar="N", help="default: %(default)s")
            command.add_argument(
                "--gpu", type=str.lower, default="h100", help="a100, h100, h200 or b200; default: %(default)s"
            )
        if name in ("plan", "doctor"):
            command.add_argument("--json", action="store_true", help="the same for a program")
        if name == "study":
            command.add_argument("--scale", metavar="NAME", help="a size under study.scales, e.g. smoke")
            command.add_argument("--report", action="store_true", help="run nothing, write the report of what has run")
    status = add("status", "how far a run is, from its folder: step, time left, results, alarms")
    status.add_argument("run", type=path, metavar="RUN", help="its folder (run.dir)")
    status.add_argument("--json", action="store_true", help="the same for a program")
    recipes = add("recipes", "list the recipes; NAME: all of one; diff NAME NAME: what differs")
    recipes.add_argument("words", nargs="*", metavar="NAME", help="e.g. grpo, or diff grpo grpo:minimal_rl")
    init = add("init", "write a config here, to edit it: a copy of one of megarl's, or one for your model and problems")
    init.add_argument("name", help=f"a model's folder, or {', '.join(CONFIGS)}")
    problems = "problems to train that model on: a .jsonl or .parquet file, a folder of them, or gsm8k"
    init.add_argument("data", nargs="?", help=problems)
    init.add_argument("--out", type=path, metavar="FILE", help="of the latter; default: mine.yaml")
    init.add_argument("--subset", metavar="NAME", help="of a hub data set that has several")
    init.add_argument("--gpus", type=int, metavar="N", help="that it is for; default: this machine's")
    for name, text in (
        ("prepare-data", "read, deduplicate, decontaminate and split training data"),
        ("convert", "convert a model between a Hugging Face folder and a Megatron checkpoint"),
        ("diff", "find where engine, learner and transformers part on a model: log-probs, and the first layer"),
        ("prove-resume", "kill a short run of a config twice, resume it, and compare it with one left alone"),
        ("report", "write one HTML page of runs: results, alarms, curves, settings and samples"),
    ):
        commands.add_parser(name, help=text, add_help=False)
    return parser


def _parse(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line, including overrides after an option such as --resume, which argparse doesn't accept."""
    parser = _parser()
    options, rest = parser.parse_known_args(arguments)
    overrides = [argument for argument in rest if "=" in argument and not argument.startswith("-")]
    if len(overrides) < len(rest) or (overrides and "overrides" not in options):
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    if overrides:
        options.overrides = [*options.overrides, *overrides]
    return options


def _fail(message: str, status: int, details: str = "") -> None:
    """Print `details`, then one line for each mistake, and end the process with `status`."""
    say_last_words(message, details)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # the message may be about a full disk
            stream.flush()
    os._exit(status)  # other ranks may be gone: no collective teardown


if __name__ == "__main__":
    main()
