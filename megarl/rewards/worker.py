"""A process that runs a reward's slow check: one JSON request per line in, one JSON reply per line out.

megarl.rewards.pool starts it, and kills it over its CPU budget. It imports no torch, so it starts in under a second.
"""

from __future__ import annotations

import json
import logging
import os
import resource
import select
import signal
import sys
import time
from typing import TextIO

from megarl.plugins.loader import Unusable, own_line
from megarl.plugins.snapshot import import_as_they_were
from megarl.rewards import reward_named

READY = b"ready\n"
STARTUP_SECONDS = 120.0
PARENT_CHECK_SECONDS = 1.0
CPU_SLACK_SECONDS = 1
MAX_ERROR = 300  # characters; a reply always fits PIPE_BUF, so it arrives whole


def main(reward: str, lenient: bool, cpu_seconds: float, memory_bytes: int, files: str, parent: int) -> None:
    """Serve requests {"answer", "reference"} until the pipe closes or the parent is gone.

    Replies {"verdict": what slow_verdict returns, "cpu": seconds, "error": str, "worn": bool}; null comes with an
    error, or where a user's function has no verdict. A worn worker should be replaced. A worker that can't start
    replies {"refused": str} instead of READY.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    logging.disable(logging.CRITICAL)
    # Detach stdin and stdout: what a reward reads or prints must not mix with requests and replies.
    nothing = os.open(os.devnull, os.O_RDWR)
    requests, replies = os.fdopen(os.dup(0), encoding="utf-8"), os.dup(1)
    os.dup2(nothing, 0)
    os.dup2(nothing, 1)
    import_as_they_were(files)
    rules = reward_named(reward, lenient)
    _limit_cpu(STARTUP_SECONDS)
    try:
        rules.prepare()
    except Unusable as reason:
        os.write(replies, json.dumps({"refused": str(reason)[:MAX_ERROR]}).encode() + b"\n")
        return
    os.dup2(nothing, 2)
    os.write(replies, READY)
    while _request_arrives(requests, parent) and (request := requests.readline()):
        item = json.loads(request)
        _limit_cpu(cpu_seconds + CPU_SLACK_SECONDS)
        start = time.process_time()
        verdict, error, worn = None, "", False
        try:
            verdict = rules.slow_verdict(item["answer"], item["reference"])
        except MemoryError:
            error, worn = "out of memory", True
        except (Exception, SystemExit) as raised:  # a user's function may raise anything
            error = f"{type(raised).__name__}{own_line(raised)}: {' '.join(str(raised).split())}"[:MAX_ERROR]
        reply = {"verdict": verdict, "cpu": time.process_time() - start, "error": error, "worn": worn}
        os.write(replies, json.dumps(reply).encode() + b"\n")


def _request_arrives(requests: TextIO, parent: int) -> bool:
    """Wait for a request; return False once the parent is gone. The pipe can't tell: its forks may hold it open."""
    while os.getppid() == parent:
        if select.select([requests], [], [], PARENT_CHECK_SECONDS)[0]:
            return True
    return False


def _limit_cpu(seconds: float) -> None:
    """Have the kernel end this process after this much more CPU time, in case the parent is gone and can't do it.

    Programs that a user's function starts don't inherit a timer, as they would a limit.
    """
    signal.setitimer(signal.ITIMER_PROF, seconds)


if __name__ == "__main__":
    name, is_lenient, seconds, memory, own_files, parent_pid = sys.argv[1:]
    main(name, is_lenient == "lenient", float(seconds), int(memory), own_files, int(parent_pid))
