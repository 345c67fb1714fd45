"""The command line: megarl train | sft | dpo | eval | study CONFIG [section.key=value ...], and the other commands."""

if __name__ == "__main__":  # as `python -m megarl`, which prepares the process for the imports below
    import runpy

    runpy.run_module("megarl", run_name="__main__")
    raise SystemExit

import argparse
import importlib
import io
import os
import select
import signal
import sys
import traceback
from contextlib import nullcontext, suppress

from megarl.commands.help import HelpFormatter
from megarl.commands.loading import load_libraries
from megarl.commands.table import COMMANDS
from megarl.run.stopping import TERMINATED, Interrupted, Stopped, got_sigterm
from megarl.runtime.distributed.rank import (
    LOST_A_RANK,
    USER_ERROR,
    RanksMissing,
    is_loss_of_a_rank,
    leave_launcher,
    report_error,
)
from megarl.runtime.files import is_storage_failure, refusal
from megarl.runtime.libraries.versions import version_line
from megarl.runtime.signals import signals_like_sigterm
from megarl.runtime.storage.guarded_folders import storage_policy
from megarl.runtime.storage.private_inputs import tracking_inputs
from megarl.types import GuardError, UserError


class Failed(SystemExit):
    """A command has reported its error. The `megarl` program then ends without waiting for threads."""


def _reader_is_gone() -> bool:
    """Return whether the program that reads standard output, such as head, has ended."""
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)  # report errors only
    if not poll.poll(0):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout once more when it ends
    return True


@tracking_inputs()
def main(arguments: list[str] | None = None) -> None:
    """Run a command. After an error's message it raises SystemExit; only a rank of a launcher ends at once."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if isinstance(sys.stdout, io.TextIOWrapper):  # its encoding may lack characters of a response or a path
        sys.stdout.reconfigure(errors="backslashreplace")
    options = argparse.Namespace()
    try:
        command = COMMANDS.get(arguments[0]) if arguments else None
        if command and not command.on_ranks:
            _work_alone()
        if command and isinstance(command.run, str):
            if command.activity and not {"-h", "--help"} & {*arguments}:
                load_libraries(arguments[0], command.activity)
            return importlib.import_module(command.run).main(arguments[1:], f"megarl {arguments[0]}")
        options = _parse(arguments)
        with storage_policy() if COMMANDS[options.command].is_run else nullcontext():
            options.execute(options)
    except UserError as error:
        if is_storage_failure(error):
            _fail(str(error), 1)
        _fail(str(error), USER_ERROR, is_final=not isinstance(error, RanksMissing))
    except Stopped as stopped:
        sys.exit(stopped.status)
    except Interrupted:
        sys.exit(TERMINATED)
    except KeyboardInterrupt:
        _fail("interrupted", TERMINATED, is_final=True)
    except Exception as error:
        if isinstance(error, BrokenPipeError) and _reader_is_gone():
            sys.exit(1)
        expected = type(error).__module__.startswith("megarl.")
        if not expected and (why := refusal(error, getattr(options, "folder", None))):
            _fail(why, 1)
        status = LOST_A_RANK if is_loss_of_a_rank(error) else 1
        if expected or (status == LOST_A_RANK and got_sigterm()):
            _fail(str(error), status, is_final=isinstance(error, GuardError) and error.is_final)
        _fail(f"{type(error).__name__}: {error}", status, traceback.format_exc())


def _work_alone() -> None:
    """Prepare for a command of one process. Ended by SIGTERM, as by a batch system, it cleans up as if interrupted."""
    leave_launcher()
    for number in signals_like_sigterm():
        signal.signal(number, signal.default_int_handler)


class _ShowVersion(argparse.Action):
    """Unlike argparse's own, this looks the commit up only when asked."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        print(version_line())
        parser.exit()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="megarl",
        description="Reinforcement learning for LLM reasoning on Megatron-Core.",
        epilog="examples:\n  megarl doctor\n  megarl train quickstart",
        formatter_class=HelpFormatter,
    )
    parser.add_argument("--version", action=_ShowVersion, nargs=0, help="show the version and the commit, and exit")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name, command in COMMANDS.items():
        own = commands.add_parser(
            name,
            help=command.help,
            description=command.help,
            epilog="\n  ".join(["examples:", *command.examples]),
            formatter_class=HelpFormatter,
        )
        command.arguments(own)
        own.set_defaults(execute=command.run)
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
    options.arguments = arguments
    return options


def _fail(message: str, status: int, details: str = "", is_final: bool = False) -> None:
    """Print `details`, then one line for each mistake, and exit with `status`. `is_final`: no restart may follow."""
    report_error(message, details, status, is_final)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # the message may be about a full disk
            stream.flush()
    if "RANK" in os.environ:
        os._exit(status)  # other ranks may be gone: no collective teardown
    raise Failed(status) from None
