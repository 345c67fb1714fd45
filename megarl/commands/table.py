"""The table of commands: for each its help, its arguments and the function that runs it."""

import argparse
import os
import shlex
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from megarl.commands import convert
from megarl.commands.loading import announce, load_libraries
from megarl.commands.selection import add_selection
from megarl.config import Config, load_config
from megarl.config.jobs import JOBS
from megarl.config.load import load_job
from megarl.config.shipped import CONFIGS, built_in_name, copy_config
from megarl.models.storage.hub import HubUnreachable, is_hub_id
from megarl.planner.gpus import GPUS
from megarl.runtime.distributed.rank import join_launcher
from megarl.runtime.files import path
from megarl.runtime.imports import importing
from megarl.runtime.machine import raise_file_limit
from megarl.types import UserError

Parser = argparse.ArgumentParser


@dataclass(frozen=True)
class Command:
    help: str
    run: Callable[[argparse.Namespace], None] | str  # or a module whose `main` parses its own arguments
    arguments: Callable[[Parser], None] = lambda parser: None
    examples: tuple[str, ...] = ()
    on_ranks: bool = False  # else it is one process, even inside a torchrun or Slurm job
    is_run: bool = False  # its result is a folder, not what it prints, and `storage_policy` applies
    activity: str = ""  # what a module's slow command says that it is doing


def _config(options: argparse.Namespace) -> Config:
    if options.command in JOBS:
        config = load_job(options.command, options.config, options.overrides)
    else:
        config = load_config(options.config, options.overrides)
    options.folder = Path(config.run.dir)  # the folder that the command writes to
    raise_file_limit()
    return config


def _on_ranks(options: argparse.Namespace) -> None:
    join_launcher()
    config = _config(options)
    if config.run.mirror and options.command != "rehearse":
        from megarl.run.mirror.fetch import fetch_run

        if fetch_run(config, options.resume):
            config = _config(options)
    options.is_refused = _check_early(options, config)
    load_libraries(options.command, "checking the model and the data", is_run=True)
    with importing():
        from megarl.commands.ranks import run_on_ranks

    run_on_ranks(options, config)


def _check_early(options: argparse.Namespace, config: Config) -> bool:
    """Run the checks that need no library, unless this is a launcher's rank. Return whether the run will be refused."""
    if "RANK" in os.environ:
        return False
    from megarl.run.early_checks import check_early

    needs_new_folder = options.command in JOBS and not options.resume
    return check_early(config, config.run.job if options.command == "rehearse" else options.command, needs_new_folder)


def _replay(options: argparse.Namespace) -> None:
    load_libraries("replay", "reading the run", is_run=True)
    from megarl.commands.replay.command import replay

    replay(options)


def _eval(options: argparse.Namespace) -> None:
    from megarl.run.eval_target import evaluation_of

    if options.responses:
        return _regrade(options)
    if options.step is not None or options.kind:
        raise UserError("--step and --kind choose among stored responses; name their folder in --responses")
    options.config, options.overrides = evaluation_of(options.config, options.overrides)
    config = _config(options)
    _check_early(options, config)
    load_libraries("eval", "checking the model and the data", is_run=True)
    with importing():
        from megarl.commands.prefork import prefork
        from megarl.loop.preflight.machine import libraries_of
        from megarl.runtime.libraries.supported import check_libraries

    check_libraries(*libraries_of(config, "eval"))
    prefork(config, "eval")
    from megarl.evaluate import evaluate

    evaluate(config, options.config)


def _regrade(options: argparse.Namespace) -> None:
    from megarl.run.eval_target import regrading_of

    options.config, options.overrides = regrading_of(options.config, options.overrides, options.responses)
    config = _config(options)
    load_libraries("eval", "checking the reward and the data", is_run=True)
    from megarl.commands.regrade import regrade

    regrade(config, options.responses, options.step, options.kind)


def _plan(options: argparse.Namespace) -> None:
    config = load_config(options.config, options.overrides)
    load_libraries("plan", "searching the layouts")
    from megarl.commands.plan import plan
    from megarl.planner.nodes import gpus_of
    from megarl.run.models import with_models

    is_as_shipped = built_in_name(options.config) and not options.overrides and is_hub_id(config.model.path)
    if (
        is_as_shipped
        and config.model.precision != "fp32"
        and not any(w.startswith("--gpus") for w in options.arguments)
    ):
        options.gpus = gpus_of(config, config.learner.world_size or options.gpus)
    try:
        config = with_models(config, weights=False)
    except HubUnreachable as error:
        raise UserError(
            f"{error}; a plan needs no weights, so add `config.json --local-dir DIR` to that command, and name DIR as "
            "the model"
        ) from None
    plan(options, config)


def _study(options: argparse.Namespace) -> None:
    load_libraries("study", "checking its runs", is_run=True)
    from megarl.study.study import study

    study(options.config, options.scale, options.overrides, report_only=options.report, prepare_only=options.prepare)


def _init(options: argparse.Namespace) -> None:
    if options.source:
        if options.subset or options.gpus is not None:
            raise UserError("--subset and --gpus don't apply with --from; append key=value settings of that trainer")
        load_libraries("init", "translating the config")
        from megarl.commands.init import write_translation

        overrides = [word for word in (options.name, options.data, *options.overrides) if word is not None]
        print(write_translation(options.source, overrides, options.out or Path("mine.yaml"), options.job))
        return
    if options.name is None or options.overrides:
        raise UserError("expected megarl init NAME, megarl init MODEL DATA, or megarl init --from FILE [key=value ...]")
    if options.data is None:
        if options.out or options.subset or options.job or options.gpus is not None:
            raise UserError(
                "--job, --out, --subset and --gpus are for megarl init MODEL DATA; they don't apply to built-in configs"
            )
        if path(options.name).is_dir():
            raise UserError(f"megarl init {shlex.quote(options.name)} DATA: the problems to train it on are missing")
        copy = copy_config(options.name)
        command = next((command for command in ("study", "eval", "sft") if command in options.name), "train")
        print(f"wrote {copy}; edit it, then run megarl {command} {shlex.quote(str(copy))}")
        return
    load_libraries("init", "reading the model and the data")
    from megarl.commands.init import write_config

    out = options.out or Path("mine.yaml")
    print(write_config(options.name, options.data, out, options.gpus, options.subset, options.job))


def _recipes(options: argparse.Namespace) -> None:
    from rich.console import Console

    from megarl.recipes.listing import compare, list_all, show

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
    announce("doctor", "checking this machine")  # it reports a torch that doesn't load
    from megarl.commands.doctor import doctor

    sys.exit(not doctor(options.config, options.overrides, options.json, options.validate))


def _status(options: argparse.Namespace) -> None:
    from megarl.commands.report.status import show_status

    show_status(options.run, options.json)


def _config_arguments(parser: Parser, optional: bool = False, files: str = "YAML file") -> None:
    text = f"{files}, or a built-in config: {', '.join(CONFIGS)}"
    parser.add_argument("config", nargs="?" if optional else None, help=text)
    text = "e.g. recipe=grpo optim.lr=2e-4"
    parser.add_argument("overrides", nargs="*", default=[], metavar="section.key=value", help=text)


def _json_argument(parser: Parser) -> None:
    parser.add_argument("--json", action="store_true", help="output JSON")


def _training_arguments(parser: Parser) -> None:
    _config_arguments(parser)
    parser.add_argument("--resume", action="store_true", help="resume from the run's latest checkpoint, if any")


def _eval_arguments(parser: Parser) -> None:
    _config_arguments(parser, files="run folder, checkpoint, YAML file")
    text = "generate nothing: grade the responses of this run or evaluation with the config's reward"
    parser.add_argument("--responses", type=path, metavar="FOLDER", help=text)
    add_selection(parser, "the last with such samples", "eval")


def _rehearsal_arguments(parser: Parser) -> None:
    _config_arguments(parser)
    parser.add_argument("--keep", action="store_true", help="keep the rehearsal's folder and logs, beside run.dir")
    parser.add_argument("--tune", action="store_true", help="instead, time the engines with each speed setting")
    parser.add_argument("--minutes", type=float, default=60, metavar="N", help="limit of --tune; default: %(default)s")


def _replay_arguments(parser: Parser) -> None:
    parser.add_argument("run", type=path, metavar="RUN", help="the run folder (run.dir)")
    text = "another layout, e.g. learner.world_size=1"
    parser.add_argument("overrides", nargs="*", default=[], metavar="learner.key=value", help=text)
    text = "the last step to replay; default: the latest that the run has kept for a fault, else the journal's last"
    parser.add_argument("--step", type=int, metavar="N", help=text)
    parser.add_argument("--out", type=path, metavar="FILE.html", help="default: replay_RUN_step_N.html, here")


def _plan_arguments(parser: Parser) -> None:
    _config_arguments(parser)
    text = "number of GPUs; default: %(default)s, or those of a built-in config without overrides"
    parser.add_argument("--gpus", type=int, default=8, metavar="N", help=text)
    parser.add_argument("--gpu", type=str.lower, default="h100", help=f"{', '.join(GPUS)}; default: %(default)s")
    for name in ("prompt", "response"):
        parser.add_argument(
            f"--{name}-tokens", type=int, metavar="N", help=f"mean length of a {name}; default: half the limit"
        )
    parser.add_argument("--tool-tokens", type=int, metavar="N", help="mean tokens of tool results per response")
    parser.add_argument(
        "--acceptance", type=float, metavar="X", help="tokens per decode step with drafts, from tools/bench/drafts.py"
    )
    _json_argument(parser)


def _study_arguments(parser: Parser) -> None:
    _config_arguments(parser)
    parser.add_argument("--scale", metavar="NAME", help="a size under study.scales, e.g. smoke")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--report", action="store_true", help="only write the report of the finished runs")
    only.add_argument("--prepare", action="store_true", help="only download data and model, and show the planned cost")


def _doctor_arguments(parser: Parser) -> None:
    def count(text: str) -> int:
        return sys.maxsize if text == "all" else abs(int(text))

    _config_arguments(parser, optional=True)
    text = "tasks of each source on which an empty attempt and the reference solution are tried (default: a sample)"
    parser.add_argument("--validate", type=count, metavar="N|all", help=text)
    _json_argument(parser)


def _status_arguments(parser: Parser) -> None:
    parser.add_argument("run", type=path, metavar="RUN", help="the run folder (run.dir)")
    _json_argument(parser)


def _recipes_arguments(parser: Parser) -> None:
    parser.add_argument("words", nargs="*", metavar="NAME", help="e.g. grpo, or diff grpo grpo:minimal_rl")


def _init_arguments(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", help=f"a model, or a built-in config: {', '.join(CONFIGS)}")
    parser.add_argument("data", nargs="?", help="training data for that model: a file, a folder, or a hub data set")
    parser.add_argument("overrides", nargs="*", metavar="key=value", help="with --from: settings of that trainer")
    parser.add_argument(
        "--from",
        dest="source",
        type=path,
        metavar="FILE",
        help="translate verl's config or launch script, or TRL's YAML",
    )
    parser.add_argument("--out", type=path, metavar="FILE", help="output file, with DATA or --from; default: mine.yaml")
    parser.add_argument("--job", choices=JOBS, help="the command to write the config for; default: as the input shows")
    parser.add_argument("--subset", metavar="NAME", help="configuration name of a hub data set")
    parser.add_argument("--gpus", type=int, metavar="N", help="number of GPUs; default: this machine's")


COMMANDS = {
    "train": Command(
        "RL training with verifiable rewards; launches its ranks, or joins those of torchrun or srun",
        _on_ranks,
        _training_arguments,
        ("megarl train quickstart recipe=grpo optim.lr=2e-4 run.dir=runs/grpo", "megarl train my.yaml --resume"),
        on_ranks=True,
        is_run=True,
    ),
    "sft": Command(
        "supervised fine-tuning on the demonstrations of data.train",
        _on_ranks,
        _training_arguments,
        ("megarl sft mine.yaml data.train=solved.jsonl data.answer_key=solution",),
        on_ranks=True,
        is_run=True,
    ),
    "dpo": Command(
        "direct preference optimization on the chosen and rejected responses of data.train",
        _on_ranks,
        _training_arguments,
        ("megarl dpo mine.yaml data.train=pairs.jsonl dpo.beta=0.1",),
        on_ranks=True,
        is_run=True,
    ),
    "eval": Command(
        "avg@k, pass@k and maj@k of a run's model or of model.path on data.eval; resumable; or regrade responses",
        _eval,
        _eval_arguments,
        (
            "megarl eval runs/x",
            "megarl eval eval_paper model.path=runs/x run.dir=runs/x_eval",
            "megarl eval mine.yaml --responses runs/x reward.name=mine:stricter",
        ),
        is_run=True,
    ),
    "plan": Command(
        "find the layouts that fit a number of GPUs, their step time, and the fastest settings; needs no GPU",
        _plan,
        _plan_arguments,
        ("megarl plan qwen3_32b --gpus 64 --gpu h100",),
    ),
    "rehearse": Command(
        "run two worst-case steps, evaluation, checkpoint and export; show each phase's memory and time",
        _on_ranks,
        _rehearsal_arguments,
        ("megarl rehearse quickstart", "megarl rehearse my.yaml --tune --minutes 30"),
        on_ranks=True,
        is_run=True,
    ),
    "replay": Command(
        "recompute a run's steps since a checkpoint from its journal, and name the cause of NaN, a spike or a mismatch",
        _replay,
        _replay_arguments,
        ("megarl replay runs/x", "megarl replay runs/x --step 42 learner.world_size=1"),
        on_ranks=True,
        is_run=True,
    ),
    "study": Command(
        "train every recipe of a study with every seed, then write its report; resumable",
        _study,
        _study_arguments,
        ("megarl study study_minimal --scale smoke", "megarl study my_study.yaml study.recipes='[grpo, raft_pp]'"),
        is_run=True,
    ),
    "doctor": Command(
        "check this machine's hardware and packages; with a config, also run the checks of its job",
        _doctor,
        _doctor_arguments,
        ("megarl doctor", "megarl doctor my.yaml learner.world_size=8"),
    ),
    "status": Command(
        "show a run's step, time left, results and alarms, from its folder",
        _status,
        _status_arguments,
        ("megarl status runs/x", "megarl status runs/x --json"),
    ),
    "recipes": Command(
        "list the recipes (RL algorithms); NAME: show one; diff NAME NAME: compare two",
        _recipes,
        _recipes_arguments,
        ("megarl recipes grpo", "megarl recipes diff grpo reinforce_rej"),
    ),
    "init": Command(
        "write a config to edit: a built-in one, one for your model and data, or one from verl or TRL",
        _init,
        _init_arguments,
        (
            "megarl init quickstart",
            "megarl init models/qwen3-4b problems.jsonl --out mine.yaml",
            "megarl init models/qwen3-4b chats.jsonl --out sft.yaml",
            "megarl init --from run_grpo.sh data.train_files=train.parquet",
        ),
    ),
    "prepare-data": Command(
        "deduplicate, decontaminate and split training data",
        "megarl.commands.prepare_data.command",
        activity="reading the data",
    ),
    "convert": Command(
        "convert to or from a Megatron checkpoint, or dequantize a model",
        convert.run,
        convert.add_arguments,
        (
            "megarl convert to-megatron models/qwen2.5-0.5b checkpoints/qwen2.5-0.5b",
            "megarl convert to-hf runs/x exported",
        ),
    ),
    "diff": Command(
        "locate a log-prob mismatch between engine, learner and transformers, down to the layer",
        "megarl.commands.diff",
        activity="reading the model",
    ),
    "prove-resume": Command(
        "kill and resume a short run twice, and compare it with an uninterrupted one",
        "megarl.commands.prove_resume",
        activity="checking the config",
    ),
    "samples": Command(
        "export the samples of a run or an evaluation as a table, or the best as data for sft",
        "megarl.commands.samples",
    ),
    "report": Command(
        "write an HTML page of runs: results, alarms, curves, settings, samples", "megarl.commands.report.command"
    ),
}
