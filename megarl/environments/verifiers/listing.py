"""Write the tasks of a task set as JSON lines: `PYTHON other_python.py THIS_MODULE FILE`.

The standard input has the section environment.verifiers, `start` and `stop`. It exits with 1 after a line of advice.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from typing import IO, Any

from megarl.environments.verifiers.loading import load, reason
from megarl.plugins.loader import Unusable


def write_tasks(file: IO[str], settings: dict[str, Any], start: int, stop: int | None) -> None:
    taskset = load(settings).taskset
    if stop is None and not taskset.bounded:
        raise Unusable(f"{settings['taskset']} is an unbounded task set; set a limit, as in verifiers(stop=10000)")
    for task in itertools.islice(taskset, start, stop):
        row = {"text": task.data.prompt_text, "data": task.data.model_dump(mode="json")}
        file.write(json.dumps(row) + "\n")


if __name__ == "__main__":
    try:
        with open(sys.argv[-1], "w") as output:
            write_tasks(output, **json.load(sys.stdin))
    except Exception as error:  # the task set's own code may raise anything
        print(f"\n{error if isinstance(error, Unusable) else reason(error)}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)  # don't wait for threads that the task set has left
