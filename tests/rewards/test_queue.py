"""The queue of calls: groups, overlap, limits, and what a lost worker costs."""

import numpy as np
import pytest

from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion
from megarl.types import Prompt

pytestmark = pytest.mark.processes

MODULE = """\
import asyncio, os, signal, socket, time

def shortest(completions, completion_ids, **columns):
    return [float(len(ids) == min(map(len, completion_ids))) for ids in completion_ids]

def longest(completions, **columns):
    return [float(len(text) == max(map(len, completions))) for text in completions]

def gated(response, answer, tests=""):
    while response == "wait" and not os.path.exists("go"):
        time.sleep(0.01)
    return len(tests) or 1

def main_thread(response, answer):
    signal.signal(signal.SIGALRM, signal.SIG_DFL)  # as math-verify does
    return asyncio.run(asyncio.sleep(0, 1.0))

together, inside = asyncio.Barrier(50), []

async def overlapping(response, answer):
    inside.append(response)
    await together.wait()
    count = len(inside)
    await together.wait()
    inside.remove(response)
    return count

connection = []

async def kept_connection(completions, **columns):
    if not connection:
        near, far = socket.socketpair()
        connection.extend([await asyncio.open_connection(sock=near), far])
    (reader, _), far = connection
    far.send(b"1\\n")
    return [float(await reader.readline())]

one_at_a_time = asyncio.Semaphore(1)

async def moods(response, answer):
    await asyncio.sleep(0.05)
    if response == "queue":
        async with one_at_a_time:
            await asyncio.sleep(0.1)
    if response == "hang":
        try:
            await asyncio.sleep(1000)
        except BaseException:
            return 0.0
    if response == "die":
        os._exit(3)
    if response == "block":
        time.sleep(1000)
    while response == "spin":
        pass
    return 1.0
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def prompt(**row):
    return Prompt("rows:1", "12+3=", np.zeros(0), "15", "rows", row=row)


def completion(text, truncated=False):
    return Completion(text, truncated, np.arange(len(text)))


def grade(pool, *texts):
    return pool.grade([(text, "15", False) for text in texts])


def test_a_group_is_scored_whole_and_in_order_however_it_arrives():
    with RewardPool(reward="mine:shortest + 2 * mine:longest") as pool:
        group, responses = Group(prompt(), 5), [completion("1"), completion("123"), completion("12345", truncated=True)]
        futures = {i: pool.submit(group, i, responses[i]) for i in (2, 0, 1)}
        pool.skip(group, 3)
        assert futures[2].result().status == "truncated" and not futures[0].done()
        last = pool.submit(group, 4, completion("1234"))
        assert [future.result().score for future in (futures[0], futures[1], last)] == [1, 0, 0]  # none is the longest
        assert pool.checked == 2


def test_items_with_the_same_reference_are_a_group():
    with RewardPool(reward="mine:longest") as pool:
        items = [("1", "a", False), ("1", "b", False), ("12", "a", False)]
        assert [verdict.score for verdict in pool.grade(items)] == [0, 1, 1]


def test_a_slow_call_holds_up_no_other_and_a_large_row_is_judged(folder):
    with RewardPool(workers=2, reward="mine:gated") as pool:
        slow = pool.submit(Group(prompt(), 1), 0, completion("wait"))
        for size in (1, 1_200_000, 30_000_000):
            assert pool.submit(Group(prompt(tests="x" * size), 1), 0, completion("15")).result(60).score == size
        assert not slow.done()
        (folder / "go").touch()
        assert slow.result().score == 1


def test_a_function_may_use_signals_and_a_loop_of_its_own():
    with RewardPool(reward="mine:main_thread") as pool:
        assert [verdict.score for verdict in grade(pool, "a", "b")] == [1, 1]


def test_async_calls_overlap_up_to_the_limit():
    with RewardPool(reward="mine:overlapping", concurrency=50) as pool:
        assert {verdict.score for verdict in grade(pool, *map(str, range(150)))} == {50}


def test_an_async_function_keeps_its_connection(capsys):
    with RewardPool(reward="mine:kept_connection") as pool:
        assert [grade(pool, str(i))[0].score for i in range(4)] == [1] * 4 and not capsys.readouterr().err
        assert [verdict.score for verdict in grade(pool, "a", "b", "c")] == [1] * 3
    assert capsys.readouterr().err.count("returns one score for a whole group") == 1


def test_a_call_that_hangs_is_a_timeout_but_one_that_queues_is_not():
    with RewardPool(reward="mine:moods", wall_seconds=1.0) as pool:
        hung, *queued = grade(pool, "hang", *["queue"] * 15)
    assert hung.status == "timeout" and "reward.timeout_seconds" in hung.reason
    assert {verdict.status for verdict in queued} == {"correct"}


@pytest.mark.parametrize(
    ("mood", "status", "reason"),
    [
        ("die", "error", "the worker exited with 3"),
        pytest.param("spin", "timeout", "more than 0.3 s of CPU time", marks=pytest.mark.full),
        pytest.param("block", "error", "the worker was stuck for 1 s", marks=pytest.mark.full),
    ],
)
def test_a_call_that_takes_its_worker_down_costs_no_other_its_verdict(mood, status, reason):
    with RewardPool(reward="mine:moods", cpu_seconds=0.3, wall_seconds=1.0) as pool:
        verdicts = grade(pool, *["fine"] * 5, mood, *["fine"] * 5)
    assert [verdict.status for verdict in verdicts] == ["correct"] * 5 + [status] + ["correct"] * 5
    assert verdicts[5].reason.startswith(reason)
