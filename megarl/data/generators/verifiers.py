"""The source `verifiers(start=0, stop=1000, ...)`: the tasks of environment.verifiers, listed by its interpreter."""

import ast
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

from megarl.config.environment import EnvironmentConfig
from megarl.data.problems import Problem
from megarl.environments.verifiers.adapter import COLUMN
from megarl.runtime.libraries.versions import installation
from megarl.runtime.messages.secrets import VARIABLE, secrets_in, without_secrets
from megarl.runtime.processes import OTHER_PYTHON, describe_exit
from megarl.types import UserError


def problems(
    environment: EnvironmentConfig | None, source: str, split: str, name: str, limit: int | None
) -> Iterator[Problem]:
    """Yield the first `limit` problems of a source, as the set `name`. Raises UserError."""
    where = f"data.{split}={source}"
    if environment is None or environment.verifiers is None:
        raise UserError(f"{where} needs a task set; set environment.verifiers.taskset")
    start, stop, options = _parsed(source, where)
    if not all(map(VARIABLE.fullmatch, secrets_in(options, "environment.verifiers.env"))):
        raise UserError(
            f"data.{split} holds a secret, and a source's name appears in samples, reports and trackers; move the "
            "secret to environment.verifiers.env.taskset"
        )
    if limit:
        stop = min(start + limit, stop or start + limit)
    settings = environment.verifiers.model_dump()
    settings["env"]["taskset"] = settings["env"].get("taskset", {}) | options
    index, tasks = -1, run_job(environment, where, "tasks", {"settings": settings, "start": start, "stop": stop})
    for index, task in enumerate(tasks, start):
        text = task["text"] or task["data"]["name"] or f"task {index}"  # some environments write their own prompts
        yield Problem(f"{name}:{index}", text, "", name, row={COLUMN: task["data"]})
    if index < 0:
        raise UserError(f"{where}: {environment.verifiers.taskset} has no task from {start} on; lower start")


def run_job(
    environment: EnvironmentConfig, where: str, job: str, arguments: dict[str, Any], **variables: str
) -> Iterator[Any]:
    """Yield what a job of verifiers/listing.py writes, in the environment's interpreter. Raises UserError."""
    python = environment.python or sys.executable
    with tempfile.NamedTemporaryFile("r", prefix="megarl-") as file:
        command = [python, str(OTHER_PYTHON), "megarl.environments.verifiers.listing", job, file.name]
        try:
            done = subprocess.run(
                command, input=json.dumps(arguments).encode(), capture_output=True, env=os.environ | variables
            )
        except OSError as error:
            cause = f"environment.python={python} can't be run ({error.strerror})"
            raise UserError(f"{cause}; {installation('verifiers')}") from None
        if done.returncode:
            said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            said = f"{where}: {said or f'{python} {describe_exit(done.returncode)}'}"
            raise UserError(without_secrets(said, arguments["settings"], "environment.verifiers"))
        yield from map(json.loads, file)


def _parsed(source: str, where: str) -> tuple[int, int | None, dict[str, Any]]:
    """Return a source's range of tasks, and its settings of the task set."""
    try:
        call = ast.parse(source if "(" in source else f"{source}()", mode="eval").body
        if not isinstance(call, ast.Call) or call.args:
            raise ValueError
        options = json.loads(json.dumps({str(word.arg): ast.literal_eval(word.value) for word in call.keywords}))
    except SyntaxError, TypeError, ValueError:
        raise UserError(f"{where}: write it like verifiers(start=0, stop=1000, split='test')") from None
    start, stop = options.pop("start", 0), options.pop("stop", None)
    if type(start) is not int or start < 0 or stop is not None and (type(stop) is not int or stop <= start):
        raise UserError(f"{where}: start and stop must be integers, with 0 <= start < stop")
    return start, stop, options
