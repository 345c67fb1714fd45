"""What a silent episode is waiting for, by what the kernel says of its call's thread."""

import asyncio
import time

import pytest

from megarl.environments import activity
from megarl.environments.messages import Stall


class SilentEpisode:
    pass


@pytest.fixture
def stalls(tmp_path, monkeypatch):
    """stalls(state, wchan, idle_seconds) -> the verdict during the call, and two after it has returned."""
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
        during_call = watcher.stall_of(episode)
        calls.clear()
        return during_call, watcher.stall_of(episode), watcher.stall_of(episode)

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
def test_only_a_thread_that_contends_for_a_core_or_the_gil_gets_more_time(stalls, state, wchan, idle_seconds, expected):
    assert stalls(state, wchan, idle_seconds)[0] is expected


def test_a_delayed_call_that_has_just_returned_gets_time_to_send_its_result(stalls):
    assert stalls("R", "0", 0) == (Stall.CPU, Stall.CPU, Stall.OWN)
    assert stalls("S", "hrtimer_nanosleep", 0) == (Stall.OWN,) * 3
