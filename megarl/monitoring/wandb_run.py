"""The process that logs a run to Weights & Biases; the only file that imports wandb.

wandb can block in any call and at exit, and uploads its process's command line, where an override may hold a key. So
it runs here. Standard input has a line of JSON with the arguments of wandb.init, then one for each event
(wandb_feed.py). Standard output gets a line with the last step that W&B has, and at the end the reason of a failure.
Standard error is logs/wandb.log.
"""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from megarl.runtime.distributed.rank import end_with_parent
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.signals import ignore_stop_signals
from megarl.types import UserError

UPLOAD_SECONDS = 20.0  # after the run's end
NOT_UPLOADED = 75  # exit status: all is on disk, in the folder whose name is printed


def check_wandb(project: str) -> None:
    """Raise UserError for a setting that wandb refuses. It contacts nobody."""
    import wandb

    try:
        settings = wandb.Settings(**_place(project))
    except (wandb.Error, ValueError) as error:
        raise UserError(f"run.wandb_project={project}: {first_line(error)}; write PROJECT or TEAM/PROJECT") from None
    for name in (name for name in os.environ if name.startswith("WANDB_")):
        try:
            settings.update_from_env_vars({name: os.environ[name]})
        except wandb.Error, ValueError:  # its message repeats the value
            raise UserError(f"run.wandb_project is set, but wandb refuses {name}; correct or unset it") from None


def _place(project: str) -> dict[str, Any]:
    team, _, name = project.partition("/")
    return {"entity": team, "project": name} if team and name else {"project": project}


def _log(parent: int) -> tuple[int, str]:
    import wandb

    events, exit_code = map(json.loads, sys.stdin), 1
    arguments = next(events)
    settings = wandb.Settings(finish_timeout=UPLOAD_SECONDS, finish_timeout_raises=True, x_stats_pid=os.getppid())
    run = wandb.init(**arguments | _place(arguments["project"]), settings=settings)
    run.define_metric("*", step_metric="step")  # its own count of steps can't go back to a checkpoint
    folder = Path(run.dir).parent.name
    os.write(parent, f"{json.dumps(_last_step(run))}\n".encode())
    for event in events:
        match event:
            case dict():
                run.log(event)
            case ["Responses", step, columns]:
                rows = [*map(list, zip(*columns.values(), strict=True))]
                run.log({"step": step, "responses": wandb.Table([*columns], rows)})
            case ["Alert", step, summary]:
                text = f"step {step}: {summary}; see logs/megarl.log in the run's folder"
                print(text)  # wandb captures it
                run.alert(summary[:60], text, "WARN")
            case _:
                exit_code = event
    try:
        run.finish(exit_code)
    except TimeoutError:
        return NOT_UPLOADED, folder
    return 0, ""


def _last_step(run: Any) -> int | None:
    """Offline, the records of earlier attempts are on disk, or were uploaded from there."""
    if run.offline or run.disabled:
        return None
    return int(run.summary.get("step", -1)) if run.resumed else -1


def main() -> None:
    end_with_parent()
    ignore_stop_signals()
    parent = os.dup(1)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    try:
        status, words = _log(parent)
    except Exception as error:  # wandb raises those of its socket and its files too
        status, words = 1, first_line(error)[:200]
    os.write(parent, words.encode(errors="replace"))
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            child.kill()
    os._exit(status)


if __name__ == "__main__":
    main()
