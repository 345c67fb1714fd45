"""What nothing gets on in ends by itself, and says which rank is to blame."""

import os
import re
import socket
import subprocess
import sys

import pytest
from small_runs import write_config

from megarl.runtime.distributed.rank import LOST_A_RANK
from megarl.runtime.distributed.watchdog import STALLED, Watchdog
from megarl.runtime.processes import python_path

pytestmark = pytest.mark.processes
RANK = """
import os, sys, time
from datetime import timedelta
from pathlib import Path
from megarl.runtime import phases
from megarl.runtime.distributed import rendezvous, watchdog
watchdog.ANSWER_SECONDS, watchdog.ENDED_SECONDS = 6, 1
rendezvous.init_process_group("gloo", timedelta(seconds=100))
if "HUNG_DISK" in os.environ:
    sys.addaudithook(lambda event, given: event == "open" and sys.argv[1] in str(given[0]) and time.sleep(600))
watching = watchdog.Watchdog(Path(sys.argv[1]), seconds=2)
for _ in range(6):  # it gets on for a while
    time.sleep(0.5)
    phases.report_progress()
if os.environ["RANK"] == os.environ.get("FINISHES"):
    sys.exit(watching.close())
with phases.phase("update"):
    time.sleep(60)
"""


def last_words(folder, speaker=0, **variables):
    """The output and the exit status of one of two ranks. They meet as under srun, at a store that rank 0 serves."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    variables, command = os.environ | python_path() | job | variables, [sys.executable, "-c", RANK, str(folder)]
    ranks = [
        subprocess.Popen(command, env=variables | {"RANK": rank}, stderr=subprocess.PIPE, text=True) for rank in "01"
    ]
    try:
        return ranks[speaker].communicate(timeout=120)[1], ranks[speaker].returncode
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


@pytest.mark.full
def test_a_hung_file_system_does_not_keep_the_watchdog_from_ending_the_run(tmp_path):
    said, status = last_words(tmp_path, HUNG_DISK="1")
    assert status == STALLED and 'File "<string>"' in said and "stalled can't be written" in said, said


@pytest.mark.full
def test_a_rank_that_dies_ends_the_others_but_one_that_finishes_does_not(tmp_path):
    said, status = last_words(tmp_path, MEGARL_FAILPOINT="rank 1 update 1")
    assert status == LOST_A_RANK and f"rank 1 on {socket.gethostname()} has ended" in said, said
    assert last_words(tmp_path, FINISHES="1")[1] == STALLED


@pytest.mark.parametrize("stopped", [1, *(pytest.param(rank, marks=pytest.mark.full) for rank in (None, 0))])
def test_a_rank_that_stands_still_ends_all_by_name_with_the_others_stacks(tmp_path, stopped):
    said, status = last_words(tmp_path, int(stopped == 0), MEGARL_FAILPOINT=f"rank {stopped} update 1 stop")
    assert status == STALLED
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


LATE = """
import sys, time
from pathlib import Path
from megarl.runtime.distributed import watchdog
clock = time.monotonic
time.monotonic = lambda: clock() + 3600  # as after an hour's download
looks, silence = [], watchdog.silence
watchdog.silence = lambda: looks.append(1) or silence()
watching = watchdog.Watchdog(Path(sys.argv[1]), seconds=600)
while not looks:
    time.sleep(0.05)
watching.close()
"""


def test_the_time_before_the_watchdog_starts_is_no_stall(tmp_path):
    command = [sys.executable, "-c", LATE, str(tmp_path)]
    done = subprocess.run(command, env=os.environ | python_path(), capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
