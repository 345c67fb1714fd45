"""Stands in for the Python of torchrun's ranks, to fail as told: SCRIPT is JSON, "attempt node" -> what to do.

Each start is recorded in the file `starts` of the working folder. A rank that isn't told anything waits for the one
that is, and ends with 0 if there is none.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from megarl.runtime.distributed.outcomes import Claim, Outcome, record_claim, record_outcome

attempt, node, script = os.environ["MEGARL_ATTEMPT"], os.environ["NODE_RANK"], json.loads(os.environ["SCRIPT"])
with open("starts", "a") as starts:
    print(attempt, node, os.environ["RANK"], "--resume" in sys.argv, os.environ["MEGARL_LAUNCH"], file=starts)
told = [key for key in script if key.startswith(f"{attempt} ")]
if not told:
    sys.exit()
while sum(line.split()[0] == attempt for line in Path("starts").read_text().splitlines()) < int(
    os.environ["WORLD_SIZE"]
):
    time.sleep(0.1)
for action in script.get(f"{attempt} {node}", "").split():
    match action:
        case "claim":
            record_claim(Claim("run", 0))
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "verdict":
            time.sleep(1)  # the other node's failure is known first
            record_outcome(Outcome(1, "a verdict", is_final=True))
            sys.exit(1)
        case _:
            sys.exit(int(action))
time.sleep(600)
