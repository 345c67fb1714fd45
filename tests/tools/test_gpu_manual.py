"""The status page claims of a GPU only what a record's parts have shown."""

import importlib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
STATUS = (ROOT / "docs/status.md").read_text()


@pytest.fixture
def manual(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tools")
    return importlib.import_module("gpu_manual")


def test_every_proof_names_one_row_and_parts_that_exist(manual):
    parts = importlib.import_module("gpu.parts").PARTS
    for beginning, (_, *names) in manual.PROOFS.items():
        assert STATUS.partition("## ")[0].count(f"\n| {beginning}") == 1 and set(names) <= parts.keys(), beginning


@pytest.mark.parametrize(
    ("statuses", "cell"),
    [(["passed", "passed"], "yes"), (["passed"], "no"), (["passed", "skipped"], "no"), (["failed"], "fails")],
)
def test_a_row_needs_all_of_its_parts(manual, statuses, cell):
    parts = {name: {"status": status} for name, status in zip(("fp8", "jobs:fp8"), statuses, strict=False)}
    rewritten = manual.with_status(STATUS, {"parts": parts})
    assert f"\n| FP8 | n/a | yes | {cell} |\n" in rewritten
    assert rewritten.partition("## ")[2] == STATUS.partition("## ")[2]
