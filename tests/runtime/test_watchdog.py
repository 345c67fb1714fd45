"""What nothing gets on in ends by itself, and says which rank is to blame."""

import os
import re
import subprocess
import sys

import pytest
from small_runs import write_config

from megarl.runtime.distributed.watchdog import STALLED, Watchdog
from megarl.runtime.processes import python_path

pytestmark = pytest.mark.processes
RANK = """
import sys, time
from pathlib import Path
from megarl.runtime import phases
from megarl.runtime.distributed import watchdog
watchdog.ANSWER_SECONDS = 2
with phases.phase("update") as running:
    watchdog.Watchdog(Path(sys.argv[1]), seconds=2)
    for _ in range(8):  # it gets on for a while
        time.sleep(0.5)
        phases.get_on()
    time.sleep(60)
"""


@pytest.mark.parametrize("stopped", [1, *(pytest.param(rank, marks=pytest.mark.full) for rank in (None, 0))])
def test_a_rank_that_stands_still_ends_all_by_name_with_the_others_stacks(tmp_path, stopped):
    variables = os.environ | python_path() | {"WORLD_SIZE": "2", "MEGARL_FAILPOINT": f"rank {stopped} update 1 stop"}
    command = [sys.executable, "-c", RANK, str(tmp_path)]
    ranks = [
        subprocess.Popen(command, env=variables | {"RANK": rank}, stderr=subprocess.PIPE, text=True) for rank in "01"
    ]
    speaker = ranks.pop(stopped == 0)
    _, said = speaker.communicate(timeout=60)
    ranks[0].kill()
    ranks[0].communicate()
    assert speaker.returncode == STALLED
    stuck = r"rank 0 sent no heartbeat for \d s" if stopped == 0 else "update made no progress for [23] s"
    blamed = "" if stopped is None else f"; no answer from rank {stopped}"
    where = re.escape(f"{blamed}; stack traces of all ranks are in {tmp_path / 'stalled'}")
    assert re.search(stuck + where, said), said
    stacks = {file.name: file.read_text() for file in (tmp_path / "stalled").glob("*.txt")}
    assert stacks.keys() == {f"rank_{rank}.txt" for rank in (0, 1) if rank != stopped}
    assert all('File "<string>"' in text for text in stacks.values())


@pytest.mark.full
def test_a_run_ends_so_too(qwen2, tmp_path):
    run = {"steps": 4, "dir": str(tmp_path / "run"), "stall_minutes": 0.9}  # an engine starts in less
    config = write_config(tmp_path, qwen2, 4, run=run, learner={"world_size": 2}, rollout={"max_response_tokens": 24})
    done = subprocess.run(
        [sys.executable, "-m", "megarl.cli", "train", str(config)],
        env={**os.environ, "MEGARL_FAILPOINT": "rank 1 update 2 stop"},
        capture_output=True,
        text=True,
        timeout=400,
    )
    assert done.returncode == 1
    (line,) = [line for line in done.stderr.splitlines() if line.startswith("megarl: error:")]
    assert re.search(
        r"rank 0: [a-z ]+ made no progress for 5[45] s; no answer from rank 1; stack traces of all ranks", line
    )


def test_an_earlier_runs_stacks_are_removed_and_a_users_files_beside_them_stay(tmp_path):
    (tmp_path / "stalled/notes").mkdir(parents=True)
    for name in ("rank_0.txt", "mine.txt", "notes/rank_0.txt"):
        (tmp_path / "stalled" / name).write_text("text")
    Watchdog(tmp_path, seconds=600).close()
    left = {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*.txt")}
    assert left == {"stalled/mine.txt", "stalled/notes/rank_0.txt"}
