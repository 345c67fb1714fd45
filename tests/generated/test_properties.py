"""A generated run may raise only the alarms that are right about a random model."""

from types import SimpleNamespace

import pytest

from generated.properties import Run, is_healthy
from megarl.monitoring.alarm_rules import RULES


@pytest.mark.parametrize(("metric", "is_violation"), [("experts/idle", False), ("mismatch/mean", True)])
def test_an_unbalanced_router_is_no_violation_but_a_mismatch_is(metric, is_violation, tmp_path):
    (tmp_path / "metrics.jsonl").touch()
    printed = "alarm: " + next(rule.means for rule in RULES if rule.metric == metric)
    config = SimpleNamespace(rollout=SimpleNamespace(truncates_without_mask=False))
    assert [*is_healthy(Run(tmp_path, config, "train", printed))] == [printed] * is_violation
