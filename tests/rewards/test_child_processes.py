"""The children of the user's functions start as under Python 3.13, and run the code that the run began with."""

import sys
from pathlib import Path

import pytest
from scripted_episodes import answer, config_in, play

from megarl.rewards.pool import RewardPool

pytestmark = pytest.mark.processes

CODE = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

def version():
    return 1

def score(response, answer):
    if response == "nested":
        reader, writer = multiprocessing.Pipe(False)
        child = multiprocessing.Process(target=lambda: writer.send(version()))
        child.start()
        child.join()
        return reader.recv()
    if response == "chosen":
        multiprocessing.set_start_method("spawn")
    context = multiprocessing.get_context(response) if response == "forkserver" else None
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(version).result()

async def play(episode):
    await episode.chat()
    return score("nested", "")
"""


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("checks.py").write_text(CODE)


@pytest.mark.parametrize("python", [None, pytest.param(sys._base_executable, marks=pytest.mark.full)])
@pytest.mark.parametrize("how", ["nested", "chosen", "forkserver"])
def test_a_rewards_child_runs_the_code_as_it_was(how, python):
    with RewardPool(reward="checks:score", python=python) as pool:
        Path("checks.py").write_text(CODE.replace("return 1", "return 22"))
        (verdict,) = pool.grade([(how, "", False)])
    assert verdict.score == 1, verdict


def test_an_environment_forks_by_default(tmp_path):
    (response,), _ = play(config_in(tmp_path, {"name": "checks:play"}), tmp_path, lambda _: answer("1"))
    assert (response.failure, response.score) == (None, 1)
