"""The folder that a rehearsal has in place of run.dir: beside it, so on the same shared file system, and removed at the
end. Its name follows from run.dir, because ranks need it before they can talk to each other."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from megarl.commands.rehearsal.diagnosis import launch_explained
from megarl.config import Config
from megarl.runtime.distributed.rank import launched_by_megarl
from megarl.runtime.files import locked
from megarl.runtime.storage.lease import fence
from megarl.types import UserError

SUFFIX, MARKER, RUN = ".rehearsal", "rehearsal_job", "run"
LOG_LINES = 30


class _Terminated(BaseException):
    """SIGTERM, which a launcher also sends to the other ranks when one has failed."""


@contextmanager
def rehearsal_folder(config: Config, keep: bool = False) -> Iterator[Config]:
    """Provide the config with that folder as its run.dir. For the launcher and for every rank.

    megarl's launcher owns the folder, or else rank 0. Under other launchers any rank that fails removes it, too: rank 0
    may be stuck in a collective until it is killed.
    """
    given = Path(config.run.dir)
    if given.is_symlink() or given.name in ("", ".."):
        given = given.resolve()
    folder = given.parent / (given.name + SUFFIX)
    moved = config.with_settings(run={"dir": str(folder / RUN), "mirror": None})
    if launched_by_megarl():
        yield moved
        return
    with ExitStack() as held:
        held.enter_context(_unwinding_on_sigterm())
        if os.environ.get("RANK", "0") == "0":
            held.enter_context(_owned(folder, config.run.dir, keep))
        try:
            with launch_explained(moved):
                yield moved
        except BaseException as error:
            if not keep and _marker(folder) == _job():
                _show_logs(folder, str(error))
                _remove(folder)
            raise


@contextmanager
def _owned(folder: Path, run_dir: str, keep: bool) -> Iterator[None]:
    """Create and lock the folder, without what a killed rehearsal has left there."""
    if os.path.lexists(folder) and _marker(folder) is None:
        raise UserError(f"run.dir={run_dir}: {folder} is in the way of a rehearsal; move it, or name another run.dir")
    made = [path for path in folder.parents if not os.path.lexists(path)]
    with ExitStack() as held:
        try:
            held.enter_context(locked(folder, "the rehearsal's folder", "megarl rehearse"))
            (folder / MARKER).write_text(_job())
        except OSError as error:
            raise UserError(
                f"run.dir={run_dir}: a rehearsal needs {folder}, which can't be created ({error.strerror}); name "
                "another run.dir on the same file system"
            ) from None
        shutil.rmtree(folder / RUN, ignore_errors=True)
        try:
            yield
        finally:
            fence()
            if keep:  # it is the user's from now on
                (folder / MARKER).unlink(missing_ok=True)
            else:
                _remove(folder)
                for path in made:
                    with suppress(OSError):
                        path.rmdir()


def _job() -> str:
    """Return what the ranks of this job have in common, and no other job that is running."""
    return f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}" if "RANK" in os.environ else str(os.getpid())


def _marker(folder: Path) -> str | None:
    try:
        return (folder / MARKER).read_text()
    except OSError:
        return None


def _remove(folder: Path) -> None:
    """The marker goes last: if this process is killed meanwhile, the next rehearsal removes the rest."""
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    shutil.rmtree(folder / RUN, ignore_errors=True)
    if not (folder / RUN).exists():
        shutil.rmtree(folder, ignore_errors=True)
    signal.signal(signal.SIGTERM, before)


def _show_logs(folder: Path, message: str) -> None:
    """Print the ends of the logs that an error refers to, as they are about to be removed."""
    logs = folder / RUN / "logs"
    for file in [*logs.glob("*.log"), *logs.glob("stalled/rank_0.txt")]:
        if str(file) in message or file.parent.name == "stalled":
            with suppress(OSError):
                lines = file.read_text(errors="replace").splitlines()[-LOG_LINES:]
                print(f"The end of {file}, which only --keep keeps:", *lines, sep="\n", file=sys.stderr)


@contextmanager
def _unwinding_on_sigterm() -> Iterator[None]:
    """Let SIGTERM end the block, and then the process as it would have: launchers blame the first failure by that."""

    def stop(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        raise _Terminated

    before = signal.signal(signal.SIGTERM, stop)
    try:
        yield
    except _Terminated:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
