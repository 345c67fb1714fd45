"""Healthy setups pass the checks with default settings, lose no row, and get the prompts that transformers renders."""

import json
import sys
from array import array
from pathlib import Path

import pytest
from chat_templates import TEMPLATES, tokenizer_for
from healthy_setups import SETUPS, user
from tiny_models import make_model

from megarl.config import load_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import prompt_texts
from megarl.loop.preflight import check_run
from megarl.run.models import with_models
from megarl.runtime.messages.log import CORRECTED

CONFIG = "model: {path: chat}\ndata: {train: train.jsonl}\nschedule: {prompts_per_step: 8}"
ROWS = 12


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for name, template in (("chat", TEMPLATES["qwen3"]), ("base", None)):
        tokenizer = tokenizer_for(TEMPLATES["qwen3"])
        tokenizer.eos_token, tokenizer.chat_template = "<|im_end|>", template
        sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": 32768}
        make_model(folder / name, "llama", eos_token_id=tokenizer.eos_token_id, **sizes)
        tokenizer.save_pretrained(folder / name)
    return folder


def write_rows(name, rows):
    if name.endswith(".jsonl"):
        return Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    import datasets
    import pandas

    if name == "saved":
        return datasets.Dataset.from_list(rows).save_to_disk(name)
    pandas.DataFrame(rows).to_parquet("train.parquet")
    if name.endswith(".csv"):
        pandas.read_parquet("train.parquet").to_csv(name)


def rendered(setup, row, tokenizer):
    prompt = setup.prompt(row)
    if setup.model == "base":
        return prompt
    chat = [user(prompt)] if isinstance(prompt, str) else prompt
    return tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True, **setup.rendering(row))


def parameters():
    for name, setup in SETUPS.items():  # the user's code is tried in other processes, which takes seconds
        yield pytest.param(setup, id=name, marks=[pytest.mark.processes, *[pytest.mark.full] * bool(setup.code)])


@pytest.mark.parametrize("setup", [*parameters()])
def test_a_healthy_setup_starts_with_its_own_prompts(setup, models, tmp_path, monkeypatch):
    from transformers import AutoTokenizer

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "mine", None)
    del sys.modules["mine"]
    Path(setup.model).symlink_to(models / setup.model)
    Path("run.yaml").write_text(CONFIG)
    Path("mine.py").write_text(setup.code)
    write_rows(setup.file, [*map(setup.row, range(ROWS))])
    write_rows("test.jsonl", [*map(setup.row, setup.held_out)])
    overrides = [f"model.path={setup.model}", f"data.train={setup.file}", *filter(None, setup.settings.split(" | "))]

    checked = check_run(with_models(load_config("run.yaml", overrides)), setup.command, resume=False)

    assert [str(finding) for finding in checked.findings if finding.severity is CORRECTED] == []
    problems = [checked.problems["train"][row] for row in array("q", checked.data.selections["train"].rows)]
    tokenizer = AutoTokenizer.from_pretrained(setup.model)
    expected = [rendered(setup, setup.row(n), tokenizer) for n in setup.trained]
    assert prompt_texts(checked.config.data, problems, load_tokenizer(setup.model)) == expected


def test_the_corpus_is_large():
    assert len(SETUPS) >= 60
