"""What a tracker gets when its connections fail, and which run it takes a folder for."""

import json
import random
import shutil

import pytest

from megarl.config.run import RunConfig
from megarl.data.prompts import stable_hash
from megarl.monitoring import catching_up
from megarl.monitoring.catching_up import CatchingUp, Responses
from megarl.monitoring.tracker_ids import tracker_ids
from megarl.runtime.messages.log import is_alarm


class Tracker:
    """Is its own connection. `fails` says whether a call does, for the event that it sends or else None."""

    def __init__(self, fails, steps=()):
        self.fails, self.steps, self.is_finished = fails, [*steps], False

    def connect(self):
        self.send(None)
        self.last_step = self.steps[-1] if self.steps else -1
        return self

    def send(self, event):
        if self.fails(event):
            raise ConnectionError("down")
        self.steps += [event["step"]] if isinstance(event, dict) else []

    def finish(self, has_failed):
        self.is_finished = True


def fed(tracker, earlier, events):
    said = []
    CatchingUp("it", tracker.connect, [{"step": step} for step in earlier], said.append).feed(iter([*events, 0]))
    return said


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(catching_up, "FIRST_PAUSE", 1e-9)


@pytest.mark.parametrize("seed", range(10))
def test_every_step_arrives_once_and_in_order_after_outages_also_those_of_an_earlier_attempt(seed):
    chosen = random.Random(seed)
    begin = chosen.randrange(20)
    down = iter([False] * begin + [True] * chosen.randrange(1, 9))
    tracker = Tracker(lambda _: next(down, False), steps=range(chosen.randrange(5)))
    said = fed(tracker, range(5), [{"step": step} for step in range(5, 30)])
    assert tracker.steps == [*range(30)] and tracker.is_finished
    assert sum(map(is_alarm, said)) == 1 and said[-1] == "it has caught up"


def test_an_event_that_is_always_refused_holds_up_no_step():
    tracker = Tracker(lambda event: isinstance(event, Responses))
    fed(tracker, [], [Responses(0, {}), *({"step": step} for step in range(5))])
    assert tracker.steps == [*range(5)]


def test_the_steps_after_a_rollback_are_sent_again():
    tracker = Tracker(lambda _: False, steps=[1, 2, 3])
    fed(tracker, [1], [{"step": 2}])
    assert tracker.steps == [1, 2, 3, 2]


def test_a_run_keeps_its_ids_when_it_is_moved_or_fetched_and_a_copy_gets_others(tmp_path):
    def ids(name, mirror=None):
        return tracker_ids(RunConfig(dir=str(tmp_path / name), mirror=mirror))[:2]

    (tmp_path / "first").mkdir()
    (tmp_path / "first/wandb_id").write_text("of an earlier release")
    first = ids("first", "file:///bucket")
    assert first[0] == f"{stable_hash('of an earlier release', str(tmp_path / 'first')):x}"
    for name in ("fetched", "copy"):
        shutil.copytree(tmp_path / "first", tmp_path / name)
    assert ids("fetched", "file:///bucket") == first and not {*ids("copy")} & {*first}
    (tmp_path / "first").rename(tmp_path / "moved")
    assert ids("moved") == first
    assert json.loads((tmp_path / "moved/tracker_ids.json").read_text())["folder"] == str(tmp_path / "moved")
