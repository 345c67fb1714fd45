"""data.chat_template and eval.max_prompt_tokens follow from the data and the model, unless they are set or recorded."""

import json
from pathlib import Path

import pytest
from chat_templates import TEMPLATES, tokenizer_for
from tiny_models import make_model

from megarl.commands.api import launch
from megarl.config import dump_config, load_config
from megarl.data.tasks import load_tasks
from megarl.loop.preflight import check_run
from megarl.run.prompt_settings import with_prompt_settings
from megarl.types import UserError

MESSAGES = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "1+2?"}]
MARKED = "<|im_start|>user\n{problem}<|im_end|>\n<|im_start|>assistant\n"
POSITIONS = 512


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for name in ("instruct", "base", "Tiny-Base", "plain"):
        tokenizer = tokenizer_for(TEMPLATES["qwen3"])  # a token for each byte
        tokenizer.add_special_tokens({"eos_token": "<|endoftext|>" if name == "base" else "<|im_end|>"})
        tokenizer.chat_template = None if name == "plain" else tokenizer.chat_template
        sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": POSITIONS, "num_hidden_layers": 1}
        make_model(folder / name, "llama", eos_token_id=tokenizer.eos_token_id, **sizes)
        tokenizer.save_pretrained(folder / name)
    return folder


@pytest.fixture
def config_of(models, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(
        "run: {dir: run, steps: 1, export: false}\ndata: {train: train.jsonl, max_prompt_tokens: 128}\n"
        "schedule: {prompts_per_step: 2, samples_per_prompt: 2}\nrollout: {max_response_tokens: 8}\nmodel: {path: m}"
    )

    def config_of(model, question, *overrides):
        write("train.jsonl", [question] * 4)
        return load_config("run.yaml", [f"model.path={models / model}", *overrides])

    return config_of


def write(name, questions):
    Path(name).write_text("".join(json.dumps({"question": question, "answer": "3"}) + "\n" for question in questions))


def settings_of(config):
    return with_prompt_settings(config, load_tasks(config, "train")).prompt_settings[:2]


@pytest.mark.parametrize(
    ("model", "question", "overrides", "is_on"),
    [
        ("instruct", "1+2?", [], True),
        ("instruct", "1+2?", ["data.chat_template=false"], False),
        ("instruct", "1+2?", ["tasks={sums: {data: {train: train.jsonl}}}"], True),
        ("instruct", "1+2? Reason within <think></think>.", [], True),
        ("instruct", MARKED.format(problem="1+2?"), [], False),
        ("instruct", "1+2?", [f"data.prompt_template={json.dumps(MARKED)}"], False),
        ("base", "1+2?", [], False),
        ("Tiny-Base", "1+2?", [], False),
        ("base", MESSAGES, [], True),
        ("base", "1+2?", ["data.chat_template_kwargs={enable_thinking: false}"], True),
        ("base", "1+2?", ["environment.tools=[python]"], True),
        ("plain", MESSAGES, [], False),
    ],
)
def test_the_chat_template_follows_the_data_and_the_model(config_of, model, question, overrides, is_on):
    assert settings_of(config_of(model, question, *overrides))[0] is is_on


def test_what_no_default_can_show_is_refused(config_of):
    with pytest.raises(UserError, match="train.jsonl:1 is a conversation of system, user, assistant, user"):
        settings_of(config_of("plain", [*MESSAGES, {"role": "assistant", "content": "3"}, MESSAGES[1]]))
    write("test.jsonl", ["2+1?"])
    with pytest.raises(UserError, match="of train.jsonl already have the chat template's markers, but those of test"):
        settings_of(config_of("instruct", MARKED.format(problem="1+2?"), "data.eval=test.jsonl"))


def test_an_evaluation_takes_the_prompts_that_the_model_has_room_for(config_of):
    write("test.jsonl", ["1" * length for length in (*range(1, 40), 300, POSITIONS)])
    config = config_of("base", "1+2?", "data.eval=test.jsonl")
    assert settings_of(config) == (False, 300)
    assert with_prompt_settings(config, load_tasks(config, "train")).max_sequence_tokens == 308
    check_run(config, "train", False)
    write("test.jsonl", ["1", "1" * 507])
    with pytest.raises(UserError, match="set eval.max_prompt_tokens=507 and eval.max_response_tokens=5"):
        check_run(config, "train", False)
    check_run(config_of("base", "1+2?", "data.eval=test.jsonl", "eval.max_response_tokens=5"), "train", False)


def test_a_begun_run_keeps_what_it_has_recorded(config_of):
    write("test.jsonl", [*map(str, range(40)), "1" * 300])
    begun = config_of(
        "instruct", "1+2?", "data.eval=test.jsonl", "data.chat_template=false", "eval.max_prompt_tokens=128"
    )
    with check_run(begun, "train", False).holding_folder("train", False):
        Path("run/config.yaml").write_text(dump_config(begun))
        Path("run/metrics.jsonl").write_text('{"step": 1}\n')
    resumed = config_of("instruct", "1+2?", "data.eval=test.jsonl")
    assert check_run(resumed, "train", True).config.prompt_settings[:2] == (False, 128)
    with pytest.raises(UserError, match="data.chat_template=True, but the run to resume has False"):
        check_run(config_of("instruct", "1+2?", "data.eval=test.jsonl", "data.chat_template=true"), "train", True)


@pytest.mark.processes
def test_two_ranks_record_the_settings_and_evaluate_prompts_beyond_their_micro_batches(config_of, models):
    write("test.jsonl", ["1" * 350, "2" * 400])
    settings = ["data.eval=test.jsonl", "learner.world_size=2", "learner.micro_batch_tokens=144"]
    settings += ["eval.samples_per_prompt=1"]
    result = launch(config_of("instruct", "1+2?", *settings))
    template, limit = load_config("run/config.yaml").prompt_settings[:2]
    assert template is True and 400 < limit < POSITIONS
    assert [row["eval/prompts"] for row in result.metrics] == [2, 2]
    assert "<|im_start|>user" in Path("run/example_prompts.txt").read_text()
