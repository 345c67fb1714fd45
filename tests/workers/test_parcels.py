"""A large row reaches a worker once, and what the worker keeps is bounded."""

import random
import sys

import pytest
from scripted_episodes import answer, config_in, play

from megarl.data.problems import Problem
from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion
from megarl.workers import parcels
from megarl.workers.ipc import Stream, _framed
from megarl.workers.parcels import LARGE_BYTES, Shared


def test_a_worker_gets_each_value_back_and_keeps_a_bounded_number_of_bytes(monkeypatch):
    monkeypatch.setattr(parcels, "KEPT_BYTES", 6 * LARGE_BYTES)
    values = [str(number) * size for number, size in enumerate([3, *(n * LARGE_BYTES for n in (1, 1, 2, 3, 9))])]
    shared, kept, cache, previous = [*map(Shared, values)], {}, {}, None
    for index in random.Random(0).choices(range(len(values)), k=200):
        parcel = shared[index].parcel(kept)
        assert parcel.opened(cache) == shared[index].parcel(None).opened({}) == values[index]
        assert len(cache) <= 1 or sum(map(len, cache.values())) <= parcels.KEPT_BYTES
        assert parcel.content is None or index != previous or index == 0
        previous = index


@pytest.fixture
def sent(monkeypatch):
    sizes, send = [], Stream.send

    def counted(stream, message):
        sizes.append(len(_framed(message)[1]))
        send(stream, message)

    monkeypatch.setattr(Stream, "send", counted)
    return sizes


@pytest.mark.processes
@pytest.mark.parametrize(("python", "copies"), [(None, 0), (sys.executable, 1)])
def test_a_reward_gets_its_own_copy_of_a_row_that_is_sent_at_most_once(tmp_path, monkeypatch, sent, python, copies):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "popping.py").write_text("def score(response, tests): return len(tests.pop())")
    group = Group(Problem("row", "Count.", "", "rows", row={"tests": ["x" * 2**20]}).as_prompt(), 4)
    with RewardPool(reward="popping:score", python=python) as pool:
        futures = [pool.submit(group, index, Completion("1")) for index in range(4)]
        assert [future.result().score for future in futures] == [2**20] * 4
    assert sum(sent) >> 20 == copies


@pytest.mark.processes
def test_an_environment_gets_a_large_row(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "async def play(episode):\n    await episode.chat()\n    return len(episode.columns['tests'])"
    (tmp_path / "measuring.py").write_text(code)
    rows = [{"question": f"{size}?", "tests": "x" * size} for size in (2**20, 5, 2**19)]
    responses, _ = play(config_in(tmp_path, {"name": "measuring:play"}, rows), tmp_path, lambda _: answer("1"))
    assert [response.score for response in responses] == [2**20, 5, 2**19]
