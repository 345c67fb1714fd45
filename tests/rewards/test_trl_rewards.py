"""Each reward function that TRL ships gives the same values through megarl as when it is called directly.

TRL is no dependency: `make trl` installs it beside the environment.
"""

import importlib
import os
import runpy
import sys
from importlib.machinery import PathFinder
from unittest.mock import patch

import numpy as np
import pytest

from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion
from megarl.types import Prompt

pytestmark = [pytest.mark.processes, pytest.mark.full]

MODULE = """\
from trl.rewards import *

get_cosine_scaled_reward = get_cosine_scaled_reward(max_len=40)
get_repetition_penalty_reward = get_repetition_penalty_reward(ngram_size=2)
get_soft_overlong_punishment = get_soft_overlong_punishment(max_completion_len=40, soft_punish_cache=25)
"""
TEXTS = [
    r"<think>a third</think> \boxed{\frac{1}{3}}",
    r"<think>half</think> \boxed{0.5}",
    r"\boxed{\frac13}",
    r"<think>so so so so so so so so so so so so so so so so",
    "",
]
SOLUTIONS = [r"\frac{1}{3}", r"$\frac{1}{2}$", "no formula here"]
TURNS = ({"role": "user", "content": "Which fraction?"},)


@pytest.fixture
def shipped(request, monkeypatch):
    """The module trl.rewards, which the workers find too."""
    folder = os.path.join(sys.prefix, "trl")
    if not PathFinder.find_spec("trl", [folder, *sys.path]):
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs TRL: make trl")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", folder, prepend=os.pathsep)
    with patch.dict(os.environ):  # or TRL would silence the logs of all later engines
        return importlib.import_module("trl.rewards")


def test_all_of_trls_rewards_give_the_same_values(shipped, tmp_path, monkeypatch):
    names = [name for name in shipped.__all__ if not name.endswith("_rewards")]
    assert len(names) >= 6
    (tmp_path / "shipped.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    functions, count = runpy.run_path("shipped.py"), len(TEXTS)
    ids = [[ord(letter) for letter in text] + [0] for text in TEXTS]
    for name in names:
        direct, through = [], []
        with RewardPool(reward=f"shipped:{name}", grade_truncated=True) as pool:
            for solution in SOLUTIONS:
                messages = [[{"role": "assistant", "content": text}] for text in TEXTS]
                direct += functions[name](
                    prompts=[[*TURNS]] * count, completions=messages, completion_ids=ids, solution=[solution] * count
                )
                group = Group(Prompt("", "?", np.zeros(0), solution, "", TURNS, row={"solution": solution}), count)
                futures = [pool.submit(group, i, Completion(TEXTS[i], i == 3, np.array(ids[i]))) for i in range(count)]
                through += [future.result() for future in futures]
        assert not [verdict.reason for verdict in through if verdict.status.failed], name
        assert [verdict.score for verdict in through] == direct and len(set(direct)) > 1, name
