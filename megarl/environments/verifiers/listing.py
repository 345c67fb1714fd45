"""Write a task set's tasks, or attempts at them, as JSON lines: `PYTHON other_python.py THIS_MODULE JOB FILE`.

The standard input has the arguments of the job's function. It exits with 1 after a line of advice.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
from typing import IO, Any

from megarl.environments.verifiers.adapter import Adapter
from megarl.environments.verifiers.host_variables import check_task
from megarl.environments.verifiers.loading import has_harbor_tasks, load, reason
from megarl.plugins.loader import Unusable
from megarl.types import UserError


def write_tasks(file: IO[str], settings: dict[str, Any], start: int, stop: int | None) -> None:
    taskset = load(settings).taskset
    if stop is None and not taskset.bounded:
        raise Unusable(f"{settings['taskset']} is an unbounded task set; set a limit, as in verifiers(stop=10000)")
    is_harbor = has_harbor_tasks(settings["taskset"])
    for task in itertools.islice(taskset, start, stop):
        if is_harbor:
            check_task(task, settings["host_variables"])
        row = {"text": task.data.prompt_text, "data": task.data.model_dump(mode="json")}
        file.write(json.dumps(row) + "\n")


async def write_attempts(
    file: IO[str], settings: dict[str, Any], rows: list[dict[str, Any]], runs_solution: bool
) -> None:
    adapter = Adapter({"verifiers": settings, "has_open_ports": False, "seconds": 0})
    await adapter.start()
    for attempt in await asyncio.gather(*(adapter.attempt(row, runs_solution) for row in rows)):
        file.write(json.dumps(attempt) + "\n")


if __name__ == "__main__":
    try:
        with open(sys.argv[-1], "w") as output:
            if sys.argv[-2] == "tasks":
                write_tasks(output, **json.load(sys.stdin))
            else:
                asyncio.run(write_attempts(output, **json.load(sys.stdin)))
    except Exception as error:  # the task set's own code may raise anything
        print(f"\n{error if isinstance(error, Unusable | UserError) else reason(error)}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)  # don't wait for threads that the task set has left
