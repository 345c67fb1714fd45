"""The examples' generated problems are right and held out, and their reports and stored results are what they say."""

import importlib.util
import json
import re
import sys
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from megarl.config import load_config
from megarl.run.fingerprints import inputs
from megarl.study.config import load_study
from megarl.study.records import is_stored, read_record

ROOT = Path(__file__).resolve().parents[2]


def script(name):
    spec = importlib.util.spec_from_file_location(Path(name).stem, ROOT / "examples" / name)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def test_a_chains_answer_has_every_running_value_and_splits_share_no_question():
    task, seen = script("chains/task.py"), set()
    tokenizer = AutoTokenizer.from_pretrained(ROOT / "examples/chains/base_model")
    for split in task.SIZES:
        for question, answer in task.problems(split, 200):
            value, values = int(question[0]), ""
            for factor, summand in re.findall(r";x(\d)\+(\d)", question):
                value = (value * int(factor) + int(summand)) % 10
                values += str(value)
            assert answer == values and answer[0] != "0" and question not in seen
            assert len(ids := tokenizer(question).input_ids) == 12 and tokenizer.decode(ids) == question
            seen.add(question)
    assert {task.split_of(question) for question, _ in task.problems("train", 200, slips=True)} == {"train"}


def test_the_stored_runs_of_the_study_are_of_its_config_and_model(monkeypatch, tmp_path):
    monkeypatch.chdir(ROOT)
    study = load_study("examples/chains/study.yaml", overrides=[f"study.dir={tmp_path}"])  # refuses another config
    stored = list(filter(is_stored, study.all_rows))
    assert len(stored) == len(list(ROOT.glob("examples/chains/runs/*/*.json"))) > 0
    config = stored[0].config
    of_model = {name: now for name, now in inputs(config, Path(config.model.path), {}).items() if "model" in name}
    assert of_model and all(of_model.items() <= read_record(row).inputs.items() for row in stored)


@pytest.fixture
def stories(monkeypatch):
    monkeypatch.setitem(sys.modules, "problems", script("stories/problems.py"))
    return script("stories/run.py")


def test_held_out_stories_differ_from_training_in_more_than_names(stories, tmp_path):
    module = sys.modules["problems"]
    words = re.compile(rf"\b({'|'.join(module.NAMES + module.THINGS)})\b")
    stories.write_problems(tmp_path)
    cores = {}
    for split, count in module.SIZES.items():
        rows = [json.loads(line) for line in (tmp_path / f"{split}.jsonl").read_text().splitlines()]
        cores[split] = {words.sub("X", row["question"].partition(". ")[2]) for row in rows}
        assert len(rows) == count and (split == "train" or len(cores[split]) == count)
    assert len(set().union(*cores.values())) == sum(map(len, cores.values()))
    assert load_config(ROOT / stories.CONFIG).eval.temperature == 0


def test_the_page_of_the_stories_has_the_baseline_of_todays_problems(stories):
    scores = " | ".join(f"{sys.modules['problems'].always_adding(split):.3f}" for split in ("test", "unseen"))
    assert f"| always adding the story's two numbers | {scores} |" in (ROOT / "docs/results/learning.md").read_text()


def test_a_gain_after_a_response_out_of_format_is_credited_to_format(stories):
    def samples(*responses):
        return [
            {"set": "test", "prompt_id": i, "response": text, "status": status, "finish_reason": reason}
            for i, (text, status, reason) in enumerate(responses)
        ]

    right, wrong = (" 2 + 3 = 5\n", "correct", "stop"), (" 2 * 3 = 6 eggs\n", "wrong", "stop")
    before = samples((" Let x be the eggs\n", "wrong", "stop"), (" 2 + 3 = 5 + 1", "truncated", "length"), wrong, right)
    row = stories.table(before, samples(right, right, right, right)[::-1]).splitlines()[-1]
    assert re.sub(r" \[.*?]", "", row) == "| test | 4 | 0.250 | 1.000 | +0.750 | +0.500 | +0.250 |"
