"""The paper's main table: its config, its data, and the report beside the published numbers."""

import json
import runpy
from pathlib import Path

import pytest
from folders import finish
from published_models import MODELS

from megarl.commands import prepare_data
from megarl.models.family import architecture, read_hf_config
from megarl.planner.memory import budget
from megarl.planner.search import refusal_of
from megarl.study.config import load_study
from megarl.study.published import SETS, START, TABLES
from megarl.study.report import write_report
from megarl.study.results import read_results
from megarl.types import UserError

EXAMPLE = Path(__file__).parents[2] / "examples/paper/main_table.py"


def test_each_published_mean_is_that_of_its_three_sets():
    for table in TABLES.values():
        for name, (*sets, mean) in table.rows.items():
            assert sum(sets) / 3 == pytest.approx(mean, abs=0.05), name


def test_every_row_of_the_table_is_run_and_fits_8_h100s(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(MODELS["qwen2_5_math_7b"][1]))
    study = load_study("study_paper", overrides=[f"model.path={tmp_path}", f"study.dir={tmp_path}/study"])
    arch = architecture(read_hf_config(tmp_path))
    assert [START, *study.recipes] == list(TABLES[study.published].rows)
    refusals = {row.recipe: refusal_of(row.config, budget(row.config, arch, 8, 8, 79)) for row in study.rows}
    assert not any(refusals.values()), refusals
    assert all(row.config.max_sequence_tokens <= arch.max_position_embeddings for row in study.rows)


def test_the_report_has_each_set_beside_the_papers_number(tmp_path, monkeypatch):
    monkeypatch.setattr("megarl.study.report.write_plots", lambda *_: [])
    changes = ["model.path=built-in", "run.steps=2", "run.evaluate_every=2", "eval.samples_per_prompt=4"]
    study = load_study("study_paper", overrides=[*changes, f"study.dir={tmp_path}", "study.recipes=[grpo, rloo]"])
    for row in study.rows:
        finish(row, 0.5, problems=30, sets=tuple(SETS))
    text = write_report(read_results(study)).read_text()
    assert "| (start) | 0.0 | 41.3 | 0.0 | 11.0 | 0.0 | 18.6 | 0.0 | 23.6 |" in text
    assert "| `grpo` | 100.0 | 81.3 | 50.0 | 45.5 | 0.0 | 42.2 | 50.0 | 56.3 |" in text
    assert "| `ppo` | – | 79.0 |" in text and "| `rloo` | 100.0 | – |" in text
    assert "`built-in` (0.3M parameters) after 2 steps, avg@4 in percent on 10 / 10 / 10 problems" in text


def test_the_data_is_prepared_once_without_the_test_problems(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    preparation = runpy.run_path(str(EXAMPLE))["preparation"]
    rows = [json.dumps({"problem": f"What is {n} squared?", "answer": f"\\boxed{{{n * n}}}"}) + "\n" for n in range(5)]
    Path("source.jsonl").write_text("".join(rows))
    for name, row in zip(SETS, rows, strict=False):
        Path(f"{name}.jsonl").write_text(row)
    local = [f"data.eval=[{', '.join(f'{name}={name}.jsonl' for name in SETS)}]"]
    prepare_data.main(preparation("source.jsonl", None, local)[1:])
    prepared = Path("data/numina_paper.jsonl").read_text().splitlines()
    assert [json.loads(line)["question"] for line in prepared] == ["What is 3 squared?", "What is 4 squared?"]
    assert preparation("source.jsonl", None, local) is None
    with pytest.raises(UserError, match="numina_paper.jsonl was not prepared from other.jsonl without math500, "):
        preparation("other.jsonl", None, local)
