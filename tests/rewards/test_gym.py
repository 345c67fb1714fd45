"""reasoning-gym's tasks have the same problems and scores through megarl as directly."""

import os
import sys

import pytest

from megarl.config import DataConfig, load_config
from megarl.data.loading import load_problems
from megarl.data.tasks import load_tasks
from megarl.rewards.pool import Group
from megarl.rewards.scoring import Completion, TrainerState
from megarl.rollout.sampler import reward_pool
from megarl.types import UserError

TASKS = {
    "chain_sum": {"max_terms": 3},
    "decimal_arithmetic": {"precision": 10},
    "spell_backward": {},
    "rearc": {},
    "graph_color": {},
    "mini_sudoku": {},
}


def config_of(train, held_out="null", *more):
    sets = [f"data.train={train}", f"data.eval={held_out}", "reward.name=reasoning_gym"]
    return load_config("quickstart", [*sets, *more])


@pytest.mark.full
@pytest.mark.processes
def test_tasks_score_as_they_do_directly(request, monkeypatch):
    if not os.path.isdir(folder := os.path.join(sys.prefix, "reasoning-gym")):
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs make libraries")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", folder, prepend=os.pathsep)
    import reasoning_gym

    seen = set()
    with reward_pool(config_of("reasoning_gym:chain_sum").reward) as pool:
        for task, own in TASKS.items():
            settings = {"size": 3, "seed": 7} | own
            dataset = reasoning_gym.create_dataset(task, **settings)
            source = f"reasoning_gym:{task}({', '.join(f'{key}={value}' for key, value in settings.items())})"
            for problem, entry in zip(load_problems(DataConfig(train=source), "train"), dataset, strict=True):
                assert problem.text == entry["question"]
                for answer in (str(entry["answer"]), f"so {entry['answer']}", "1"):
                    group = Group(problem.as_prompt(), 1, TrainerState())
                    verdict = pool.submit(group, 0, Completion(f"<answer>{answer}</answer>")).result()
                    assert verdict.score == dataset.score_answer(answer, entry), (task, answer, verdict)
                    seen.add(verdict.score)
    assert {0, 1} < seen


@pytest.mark.parametrize(
    ("train", "held_out", "words"),
    [
        ("reasoning_gym:chain_sum", "reasoning_gym:chain_sum(seed=1)", "a seed of at least 10000"),
        ("reasoning_gym:chain_sum", "reasoning_gym:puzzle24", "reward.allow_code_execution=true"),
        ("reasoning_gym:chain_sum(3)", "null", "write it like"),
        ("reasoning_gym:chain_sum", "arithmetic", "can't score arithmetic"),
        ("reasoning_gym:chain_sum", "null", "pip install reasoning-gym"),
    ],
)
def test_bad_sources_are_refused(train, held_out, words, monkeypatch):
    monkeypatch.setitem(sys.modules, "reasoning_gym", None)
    with pytest.raises(UserError, match=words):
        load_tasks(config_of(train, held_out), "train")
