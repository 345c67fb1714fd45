"""The environment's score as a term of the reward, and what a sample then records. Real workers, a scripted policy."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from scripted_episodes import answer, config_in, play

from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.loop.preflight.environment import check_episodes
from megarl.monitoring.reward_alarms import Alarm
from megarl.rollout.decoding import Reader
from megarl.rollout.grading import Grading
from megarl.rollout.task import reward_pool
from megarl.runtime.messages.terminal import HarmfulFinding, findings_of
from megarl.types import UserError

pytestmark = pytest.mark.processes

KIT = """
from megarl.environments import OutOfTokens

async def agent(episode):
    try:
        await episode.generate()
    except OutOfTokens:
        return 0.25
    if episode.problem == "raises":
        raise ValueError("no such table")
    return None if episode.problem == "unscored" else 1

def brevity(response, answer):
    return -1 if "on on" in response else 0.5

class Unscored:
    def reset(self, **row): ...
"""


@pytest.fixture(autouse=True)
def kit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "kit.py").write_text(KIT)


def with_reward(environment, questions=("1?",), **reward):
    config = config_in(Path.cwd(), environment, [{"question": text} for text in questions], tokens=60)
    sections = config.model_dump(include={"model", "data", "schedule", "rollout", "environment"})
    return parse_config(sections | {"reward": reward})


def graded(config):
    """Return the verdict of each problem's episode, and the warnings."""
    tokenizer, responses = load_tokenizer(config.model.path), []

    def policy(context):
        return answer("on " * 100 if "rambles" in context else "so")

    warnings = findings_of(lambda: responses.extend(play(config, Path.cwd(), policy)[0]))

    async def verdicts():
        prompts = load_prompts(config.data, "train", tokenizer).prompts
        with reward_pool(config.reward) as pool, ThreadPoolExecutor(1) as thread:
            grading = Grading(Reader(config, tokenizer), pool, thread, prompts)
            for place, response in enumerate(responses):
                grading.put(place, response)
            return [verdict for _, verdict in await grading.results()]

    return asyncio.run(verdicts()), [warning.message for warning in warnings]


def test_the_score_is_summed_with_the_other_terms():
    questions, environment = ["fine", "rambles", "raises", "unscored"], {"name": "kit:agent", "error_score": -2}
    config = with_reward(environment, questions, name="environment + 0.1 * kit:brevity", correct_term="environment")
    verdicts, (warning,) = graded(config)
    assert [verdict.score for verdict in verdicts] == [1.05, 0.15, -1.95, 0.05]
    assert [verdict.status for verdict in verdicts] == ["correct", "wrong", "wrong", "scored"]
    assert verdicts[0].parts == {"environment": 1, "kit:brevity": 0.5} and "gives no score" in warning


def test_a_named_reward_must_grade_some_episode():
    _, (warning,) = graded(with_reward({"name": "kit:agent"}, ["fine"] * 8, name="kit:brevity"))
    assert "reward.name=kit:brevity is ignored" in warning  # a healthy environment may score so few by chance
    with pytest.raises(HarmfulFinding, match="reward.name=kit:brevity is ignored") as refusal:
        graded(with_reward({"name": "kit:agent"}, ["fine"] * 342, name="kit:brevity"))
    advised = str(refusal.value).split("'")[1]
    assert with_reward({"name": "kit:agent"}, name=advised).reward.name == "environment + kit:brevity"
    verdicts, warnings = graded(with_reward({"name": "kit:agent"}, ["fine"] * 8 + ["unscored"], name="kit:brevity"))
    assert verdicts[-1].score == 0.5 and not warnings


def test_a_masked_failure_is_offered_its_key():
    verdicts, _ = graded(with_reward({"name": "kit:agent", "error_score": None}, ["fine", "raises"]))
    alarm = Alarm().message(1, verdicts)
    assert "ValueError: no such table" in alarm and "environment.error_score" in alarm and "timeout_score" not in alarm


@pytest.mark.full
def test_a_truncated_score_that_the_environment_overrides_is_warned_of():
    (verdict,), (warning,) = graded(with_reward({"name": "kit:agent"}, ["rambles"], truncated_score=-1.0))
    assert verdict.score == 0.25 and "reward.truncated_score is ignored" in warning


@pytest.mark.parametrize(
    "environment", [{}, {"tools": ["kit:brevity"]}, pytest.param({"factory": "kit:Unscored"}, marks=pytest.mark.full)]
)
def test_the_term_is_refused_where_no_environment_gives_a_score(environment):
    with pytest.raises(UserError, match="remove that term"):
        check_episodes(with_reward(environment, name="environment + format"), {})
