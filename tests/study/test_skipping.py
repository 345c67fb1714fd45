"""The analysis of examples/skipping, and the table that the docs publish."""

from pathlib import Path

import pytest

from examples.skipping import study

ROOT = Path(__file__).parents[2]


def test_the_saving_and_the_final_accuracies_are_interpolated_over_tokens():
    uniform = {"tokens": [0, 100, 200], "accuracy": [0.2, 0.6, 0.8], "mixed": [0.2]}
    skipping = {"tokens": [0, 120, 240], "accuracy": [0.2, 0.8, 0.86], "mixed": [0.3]}
    assert study.compare(uniform, skipping) == pytest.approx([150 / 100, 0.8, 0.84, 0.2, 0.3])


def test_the_published_table_follows_from_the_stored_runs(monkeypatch):
    monkeypatch.chdir(ROOT)
    table = study.table()
    assert table.count("| 5 |") == 2 and table in (ROOT / "docs/results/learning.md").read_text()
