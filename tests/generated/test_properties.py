"""What the checks of a generated run expect: its alarms, and the size of its epochs."""

from types import SimpleNamespace

import pytest

from generated import inputs
from generated.properties import Run, is_healthy
from megarl.config import load_config
from megarl.monitoring.alarm_rules import RULES


@pytest.mark.parametrize(("metric", "is_violation"), [("experts/idle", False), ("mismatch/mean", True)])
def test_an_unbalanced_router_is_no_violation_but_a_mismatch_is(metric, is_violation, tmp_path):
    (tmp_path / "metrics.jsonl").touch()
    printed = "alarm: " + next(rule.means for rule in RULES if rule.metric == metric)
    config = SimpleNamespace(rollout=SimpleNamespace(truncates_without_mask=False))
    assert [*is_healthy(Run(tmp_path, config, "train", printed))] == [printed] * is_violation


@pytest.mark.parametrize(("limit", "count"), [(32, 12), (16, 8)])
def test_the_tokens_of_images_count_towards_a_prompts_limit(limit, count, tmp_path, monkeypatch):
    inputs.write_inputs(tmp_path / "case", {"+policy": ("qwen2", "images")}, tmp_path)
    monkeypatch.chdir(tmp_path / "case")
    settings = ["data.images=true", "data.chat_template=true", f"data.max_prompt_tokens={limit}"]
    assert inputs.sizes(load_config("base.yaml", settings)) == {"data/train.jsonl": (count, 4)}
