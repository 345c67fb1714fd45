"""What the checks of a generated run expect: its alarms, its KL, its added samples and the rows of its epochs."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from oracle.additions import added_samples
from oracle.demonstrations import Demonstrations
from oracle.prompts import Prompts
from oracle.report import Inconsistent

from generated import inputs
from generated.properties import Run, is_healthy, must_have_kl
from megarl.algorithms import Given
from megarl.config import load_config
from megarl.monitoring.alarm_rules import RULES


@pytest.mark.parametrize(("metric", "is_violation"), [("experts/idle", False), ("mismatch/mean", True)])
def test_an_unbalanced_router_is_no_violation_but_a_mismatch_is(metric, is_violation, tmp_path):
    (tmp_path / "metrics.jsonl").touch()
    printed = "alarm: " + next(rule.means for rule in RULES if rule.metric == metric)
    config = SimpleNamespace(rollout=SimpleNamespace(truncates_without_mask=False))
    assert [*is_healthy(Run(tmp_path, config, "train", printed))] == [printed] * is_violation


@pytest.mark.parametrize(("entropies", "is_violation"), [([1e-8, 1e-23], False), ([1e-8, 0.5], True)])
def test_a_zero_gradient_is_a_violation_unless_the_entropy_has_collapsed(entropies, is_violation, tmp_path):
    rows = [{"alarms/zero_gradient": 1, "policy/entropy": entropy} for entropy in entropies]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    rule = next(rule for rule in RULES if rule.metric == "alarms/zero_gradient")
    printed = "alarm: " + " ".join(text for text in vars(rule).values() if isinstance(text, str))
    config = SimpleNamespace(rollout=SimpleNamespace(truncates_without_mask=False))
    assert [*is_healthy(Run(tmp_path, config, "train", printed))] == [printed] * is_violation


@pytest.mark.parametrize(("limit", "count"), [(32, 12), (16, 8)])
def test_the_tokens_of_images_count_towards_a_prompts_limit(limit, count, tmp_path, monkeypatch):
    inputs.write_inputs(tmp_path / "case", {"+policy": ("qwen2", "images")}, tmp_path)
    monkeypatch.chdir(tmp_path / "case")
    settings = ["data.images=true", "data.chat_template=true", f"data.max_prompt_tokens={limit}"]
    assert inputs.sizes(load_config("base.yaml", settings)) == {"data/train.jsonl": (count, 4)}


def test_only_a_step_that_may_have_kept_nothing_but_added_samples_needs_no_kl():
    kept = {"tokens/kept": 36, "samples/kept": 3}
    assert must_have_kl(kept) and must_have_kl(kept | {"added/samples": 2})
    assert must_have_kl(kept | {"added/samples": 6, "policy/entropy": 0.5})
    assert not must_have_kl(kept | {"added/samples": 6})


def test_a_given_response_must_fit_one_conversation_however_long_an_episode_may_be():
    run = SimpleNamespace(
        config=SimpleNamespace(recipe=SimpleNamespace(max_added=4)),
        of_tasks={"": SimpleNamespace(encoded=lambda row: [5], tokenizer=None)},
        added=lambda step: {},
        conversation_limit=lambda task: 2,
    )
    episode = SimpleNamespace(record={"prompt_id": "train.jsonl:1"}, row={}, limit=40)
    assert added_samples(run, 0, episode, [Given([7, 8, 9])]) == []
    with pytest.raises(Inconsistent, match="0 samples were added"):
        added_samples(run, 0, episode, [Given([7, 8])])


def test_a_row_of_totals_is_no_demonstration(tmp_path, monkeypatch):
    inputs.write_inputs(tmp_path / "case", {"+policy": ("qwen2",)}, tmp_path)
    monkeypatch.chdir(tmp_path / "case")

    def contexts(file):
        config = load_config("base.yaml", [f"data.train={file}"])
        demonstrations = Demonstrations(config, Prompts(config.data, Path(config.model.path)), 0)
        return [drawn.context for step in range(3) for row in demonstrations.at_step(step) for drawn in row]

    assert contexts("data/flawed.jsonl") == contexts("data/train.jsonl")
