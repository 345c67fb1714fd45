"""What a silent episode is waiting for, and when its timeout counts as its own."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from megarl.environments import activity
from megarl.environments.messages import Over, Pong, Stall
from megarl.rollout.multi_turn import processes


class SilentEpisode:
    pass


@pytest.fixture
def stall(tmp_path, monkeypatch):
    """stall(state, wchan, idle_seconds) -> the verdict on a call whose thread the kernel describes so."""
    monkeypatch.setattr(activity, "Path", lambda _: tmp_path)
    monkeypatch.setattr(activity, "_LOCKED_SECONDS", 30)
    monkeypatch.setattr(activity, "_calls", calls := {})
    monkeypatch.setattr(activity.Activity, "_watch", lambda self: None)
    monkeypatch.setattr(time, "clock_gettime", lambda clock: 0.1)

    async def inspect(state, wchan, idle_seconds):
        (tmp_path / "stat").write_text(f"1 (python) {state} 0")
        (tmp_path / "wchan").write_text(wchan)
        watcher, episode = activity.Activity(print, seconds=1), SilentEpisode()
        calls[0] = activity._Call(episode, 1, 0, 0.0, 0.1, advanced_at=time.monotonic() - idle_seconds)
        return watcher.stall_of(episode)

    return lambda *thread: asyncio.run(inspect(*thread))


@pytest.mark.parametrize(
    ("state", "wchan", "idle_seconds", "expected"),
    [
        ("R", "0", 60, Stall.CPU),
        ("S", "futex_wait", 0, Stall.CPU),
        ("S", "0", 0, Stall.CPU),
        ("S", "0", 60, Stall.OWN),  # some kernels never name the function
        ("S", "hrtimer_nanosleep", 0, Stall.OWN),
        ("S", "sk_wait_data", 0, Stall.NETWORK),
    ],
)
def test_only_a_thread_that_contends_for_a_core_or_the_gil_gets_more_time(stall, state, wchan, idle_seconds, expected):
    assert stall(state, wchan, idle_seconds) is expected


def next_message(*verdicts):
    """What the trainer gets from a process that gives these verdicts on an episode, and then sends its result."""

    async def listen():
        outbox, remaining = asyncio.Queue(), [*verdicts]

        def answer(ping):
            if ping == processes.Ping(None):
                outbox.put_nowait(Pong())
            else:
                outbox.put_nowait(Pong(remaining.pop(0)) if remaining else Over(0, 1.0, None))

        process = processes.Process(SimpleNamespace(stream=SimpleNamespace(send=answer, receive=outbox.get)), print)
        process.episodes[0] = asyncio.Queue()
        return await process.next(0, seconds=0.001, is_scored=True)

    return asyncio.run(listen())


@pytest.mark.parametrize("earlier", [[], [Stall.CPU], [Stall.CPU] * 30, [Stall.NETWORK], [Stall.OTHER_EPISODE]])
def test_a_call_that_has_just_returned_gets_time_to_send_its_result(earlier):
    assert next_message(*earlier, Stall.OWN).score == 1


def test_a_timeout_is_the_episodes_own_only_if_two_consecutive_verdicts_say_so():
    assert next_message(Stall.OWN, Stall.OWN).may_be_policys
    assert next_message(Stall.CPU, Stall.OWN, Stall.OWN).may_be_policys
    assert not next_message(Stall.NETWORK, Stall.NETWORK).may_be_policys
    for flapping in ([Stall.CPU, Stall.OWN], [Stall.OWN, Stall.CPU]):
        assert not next_message(*flapping * processes._MOST_PARTS).may_be_policys
