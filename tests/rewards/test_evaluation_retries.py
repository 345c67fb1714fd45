"""An evaluation grades again what an outage has left without a verdict, and blames only the responses that fail."""

import asyncio
from pathlib import Path

import pytest
from scripted_episodes import answer, config_in, playing

from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion, prompt_of
from megarl.types import ServiceDown
from megarl.workers.services import policy, retries

pytestmark = pytest.mark.processes

CODE = """
import os

calls = {}

def score(response, answer):
    calls[response] = calls.get(response, 0) + 1
    is_early = response.startswith("after") and calls[response] <= int(response[5:])
    if os.path.exists("down") or response == "never" or is_early:
        raise ConnectionRefusedError("the server is down")
    return 1 / (response != "crash")

def shortest(completions, **columns):
    lengths = [len(text) / (text != "crash") for text in completions]
    return [length == min(lengths) for length in lengths]

def abstains(completions, **columns):
    return [None] * len(completions)

async def play(episode):
    await episode.chat()
    return score(episode.problem, "")
"""


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(policy, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(retries, "PATIENT_SECONDS", 1.0)
    Path("flaky.py").write_text(CODE)


def submitted(pool, *texts, is_evaluation=True):
    group = Group(prompt_of("1"), len(texts), is_evaluation=is_evaluation)
    return [pool.submit(group, index, Completion(text)) for index, text in enumerate(texts)]


def outcomes(futures):
    return [(str(verdict.status), verdict.caused_failure) for verdict in (future.result() for future in futures)]


def test_a_failed_call_is_repeated_in_an_evaluation_and_not_in_training():
    with RewardPool(reward="flaky:score", mask_failures=True) as pool:
        trained = outcomes(submitted(pool, "fine", "after1", "crash", is_evaluation=False))
        evaluated = outcomes(submitted(pool, "after2", "after5", "never", "crash"))
    assert trained == [("correct", False), ("error", False), ("error", False)]
    assert evaluated == [("correct", False), ("correct", False), ("error", False), ("error", True)]


def test_an_evaluation_waits_while_the_call_that_last_succeeded_fails_too(monkeypatch):
    monkeypatch.setattr(retries, "PATIENT_SECONDS", 0.0)
    with RewardPool(reward="flaky:score") as pool:
        outcomes(submitted(pool, "fine", is_evaluation=False))
        Path("down").touch()
        (future,) = submitted(pool, "later")
        with pytest.raises(TimeoutError):
            future.result(1)
        Path("down").unlink()
        assert future.result().status == "correct"


def test_a_server_that_stays_down_ends_the_evaluation():
    Path("down").touch()
    with (
        RewardPool(reward="flaky:score", wait_minutes=0) as pool,
        pytest.raises(ServiceDown, match="flaky:score .* down"),
    ):
        outcomes(submitted(pool, "fine"))


def test_a_response_that_fails_its_groups_call_is_found_and_the_others_are_graded_together():
    with RewardPool(reward="flaky:shortest") as pool:
        assert outcomes(submitted(pool, "a", "crash", "bb")) == [("correct", False), ("error", True), ("wrong", False)]


def test_a_response_is_not_wrong_because_the_deciding_term_abstains():
    with RewardPool(reward="flaky:abstains + 0.5 * flaky:score", correct_term="flaky:abstains") as pool:
        (verdict,) = pool.grade([("fine", "1", False)])
    assert (verdict.status, verdict.score) == ("scored", 0.5)


def test_an_evaluation_plays_an_episode_again_after_an_outage(tmp_path):
    rows = [{"question": text} for text in ("fine", "after2", "never", "crash")]

    async def played():
        with playing(config_in(tmp_path, {"name": "flaky:play"}, rows), tmp_path, lambda _: answer("1")) as start:
            return await start(is_evaluation=True)

    endings = [(response.score, response.episode.get("ending")) for response in asyncio.run(played())]
    assert endings == [(1, None), (1, None), (None, "outage"), (None, "error")]
