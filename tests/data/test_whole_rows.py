"""What a config for RL means to sft: conversations and texts are trained as they are written, at sft's own rate."""

import json

import pytest
import yaml
from chat_templates import TEMPLATES, tokenizer_for
from preference_pairs import assistant, user, write_rows
from tiny_models import config_only

from megarl.config import dump_config, load_config, parse_config
from megarl.config.load import load_job
from megarl.data.sft.demonstrations import Demonstrations
from megarl.data.sft.texts import pieces_of
from megarl.data.tasks import load_tasks
from megarl.types import UserError

CHAT = [user("Write owl in capitals."), assistant("OWL, of course.")]
WRITTEN = "<|im_start|>user\nWrite owl in capitals.<|im_end|>\n<|im_start|>assistant\nOWL, of course.<|im_end|>"
RL = {"prompt_template": "{problem} Use a box.", "system_prompt": "Reason.", "answer_pattern": "#### (.*)"}
TOKENIZER = tokenizer_for(TEMPLATES["qwen2_5"])


@pytest.fixture
def file(tmp_path):
    """Return a function that writes a config for some rows."""

    def file(*rows, data=None, **sections):
        data = {"train": write_rows(tmp_path / "rows.jsonl", rows), "chat_template": True, "shuffle": False} | (
            data or {}
        )
        values = {"run": {"dir": str(tmp_path / "run")}, "model": {"path": str(config_only(tmp_path / "model"))}}
        values |= {"data": data, "schedule": {"prompts_per_step": 1}}
        (tmp_path / "mine.yaml").write_text(yaml.safe_dump(values | sections))
        return tmp_path / "mine.yaml"

    return file


def trained(file, *overrides):
    config = load_job("sft", file, overrides)
    data = Demonstrations(config, TOKENIZER, load_tasks(config, "sft")["train"])
    return ["".join(map(TOKENIZER.decode, parts)) for parts in data.sequences(data.prompts.prompts[:])]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"messages": CHAT, "choices": ["cat", "dog"]},
        {
            "conversations": [
                {"from": "human", "value": CHAT[0]["content"]},
                {"from": "gpt", "value": CHAT[1]["content"]},
            ]
        },
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
    ],
)
@pytest.mark.parametrize(
    "sections",
    [
        {"data": RL | {"max_prompt_tokens": 5}, "rollout": {"max_response_tokens": 3}},
        {"data": {"prompt_template": "{row.nums} to {row.target}", "columns": ["nums"], "answer_key": None}},
        {"setting": "paper", "schedule": {"prompts_per_step": 1}},
    ],
)
def test_a_conversation_gets_nothing_of_what_serves_rl(file, row, sections):
    assert trained(file(row, **sections)) == [WRITTEN]


def test_a_conversation_keeps_its_system_column_beside_the_configs_system_prompt(file):
    (text,) = trained(file({"messages": CHAT, "system": "Be kind."}, data=RL))
    assert text == f"<|im_start|>system\nBe kind.<|im_end|>\n{WRITTEN}"


def test_a_worked_solution_gets_the_templates_and_the_limits_and_is_trained_whole(file):
    rows = [{"question": "1+1?", "answer": answer} for answer in ("One more. #### 2", "Long. " * 9 + "#### 2")]
    solution, chat = trained(file(*rows, {"messages": CHAT}, data=RL, rollout={"max_response_tokens": 20}))
    assert "Reason." in solution and "1+1? Use a box." in solution and "One more. #### 2" in solution
    assert chat == WRITTEN


def test_conversations_get_the_templates_on_request(file):
    (text,) = trained(file({"messages": CHAT}, data=RL), "data.conversations_as_problems=true")
    assert "Reason." in text and "capitals. Use a box." in text


@pytest.mark.parametrize("limits", [[], ["data.max_prompt_tokens=900", "rollout.max_response_tokens=9000"]])
def test_a_small_micro_batch_only_drops_the_rows_that_exceed_it(file, limits):
    rows = [{"question": "1+1?", "answer": "2" * size} for size in (1, 200)]
    config = file(*rows, learner={"micro_batch_tokens": 128}, recipe="iterative_dpo")
    assert len(trained(config, *limits)) == 1
    with pytest.raises(UserError, match="learner.micro_batch_tokens=128 is less than"):
        load_job("train", config, limits)


@pytest.mark.parametrize("keys", [[], ["data.text_key=text"], ["data.prompt_key=text", "data.answer_key=text"]])
def test_a_text_is_trained_whole_without_any_template(file, keys):
    assert trained(file({"text": " Dawn.\n"}, {"text": "Dusk.</s>"}, data=RL), *keys) == [" Dawn.\n</s>", "Dusk.</s>"]


def test_a_text_beside_a_conversation_or_a_prompt_is_not_trained_on(file):
    assert trained(file({"messages": CHAT, "text": "Rendered."})) == [WRITTEN]
    with pytest.raises(UserError, match="set data.prompt_key=question"):
        trained(file(*[{"question": "1+1?", "solution": "2", "text": "A source."}] * 2))


@pytest.mark.parametrize("bos", [None, 0])
@pytest.mark.parametrize("length", [2, 7, 8, 9, 15, 40])
def test_the_pieces_of_a_text_fit_and_predict_each_token_once(bos, length):
    pieces = [*pieces_of([*range(length)], 8, bos)]
    assert [token for _, target in pieces for token in target] == [*range(1, length)]
    assert all(len(context) + len(target) <= 8 and context[-1] == target[0] - 1 for context, target in pieces)
    assert all(context[0] == 0 for context, _ in pieces) or bos is None


def test_longrope_takes_the_factors_for_the_rows_and_not_for_rls_limits(file):
    config = file({"messages": CHAT})
    jobs = [load_job(job, config, ["data.max_sequence_tokens=8000"]) for job in ("train", "sft", "dpo")]
    assert [job.rope_tokens for job in jobs] == [2048, 8000, 8000]


def test_pairs_are_pointed_to_dpo(file):
    with pytest.raises(UserError, match="use megarl dpo"):
        trained(file(*[{"prompt": "1+1?", "chosen": "2", "rejected": "3"}] * 2))


@pytest.mark.parametrize(
    ("job", "full", "lora"), [("train", 1e-6, 1e-5), ("sft", 2e-5, 2e-4), ("dpo", 1e-6, 1e-5)], ids=str
)
def test_a_job_has_its_own_rate_unless_the_config_sets_one(file, job, full, lora):
    config = file({"messages": CHAT})
    for overrides, rate in (([], full), (["learner.lora.rank=8"], lora), (["optim.lr=1e-6"], 1e-6)):
        assert load_job(job, config, overrides).optim.lr == rate
        assert load_config(config, overrides).for_job(job).optim.lr == rate
        assert parse_config(yaml.safe_load(dump_config(load_job(job, config, overrides)))).optim.lr == rate
    assert load_job(job, config, ["setting=paper", "schedule.prompts_per_step=512"]).optim.lr == full


def test_a_recorded_config_gives_another_job_its_rate_only_if_that_was_chosen(file, tmp_path):
    for overrides, rates in (([], [1e-6, 2e-5, 1e-6]), (["optim.lr=3e-5"], [3e-5] * 3)):
        (tmp_path / "copy.yaml").write_text(dump_config(load_job("sft", file({"messages": CHAT}), overrides)))
        assert [load_job(job, tmp_path / "copy.yaml", []).optim.lr for job in ("train", "sft", "dpo")] == rates


def test_train_refuses_a_config_that_was_written_for_another_job(file):
    config = file({"messages": CHAT}, run={"job": "sft"})
    with pytest.raises(UserError, match="this config is for megarl sft"):
        load_job("train", config, [])
    assert load_job("train", config, ["run.job=train"]).optim.lr == 1e-6


@pytest.mark.parametrize("from_folder", [False, True])
def test_a_run_from_before_run_job_keeps_its_rows_and_its_rate(file, tmp_path, from_folder):
    long = [CHAT[0], assistant("OWL" * 20)]
    data = {"prompt_template": "{problem} Use a box."}
    config = file({"messages": CHAT}, {"messages": long}, data=data, rollout={"max_response_tokens": 30})
    recorded = yaml.safe_load(dump_config(load_config(config)))
    del recorded["run"]["job"], recorded["dpo"], recorded["data"]["conversations_as_problems"]
    (run := tmp_path / "run").mkdir()
    (run / "config.yaml").write_text(yaml.safe_dump(recorded, sort_keys=False))
    (run / "inputs.json").write_text(json.dumps({"command": "sft", "format_version": "7"}))
    (run / "versions.json").write_text('{"megarl": "0"}')
    (run / "metrics.jsonl").write_text('{"step": 1}\n')
    resumed = run / "config.yaml" if from_folder else config
    assert trained(resumed) == [WRITTEN.replace("capitals.", "capitals. Use a box.")]
    assert load_job("sft", resumed, []).optim.lr == 1e-6 and load_config(resumed).run.job == "sft"
    new = f"run.dir={tmp_path / 'new'}"
    assert len(trained(config, new)) == 2 and load_job("sft", config, [new]).optim.lr == 2e-5
