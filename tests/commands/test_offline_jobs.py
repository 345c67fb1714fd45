"""init, doctor, plan and rehearse for conversations, texts and preference pairs."""

import json
import subprocess
import sys

import pytest
from preference_pairs import assistant, chat_model, pairs_in, user, write_rows
from tiny_models import config_only

from megarl.cli import main
from megarl.commands.doctor import check_config
from megarl.commands.init import write_config
from megarl.config import load_config
from megarl.config.load import load_job
from megarl.types import UserError

CHATS = [
    {"messages": [user(f"Parcel {number}?"), assistant("We trace it. " * number + "Sorry.")]} for number in range(9)
]
ROWS = {
    "conversations": ("sft", CHATS, "Response: Sorry."),
    "sharegpt": (
        "sft",
        [{"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Yes?"}]}],
        "Yes?",
    ),
    "completions": ("sft", [{"prompt": "Hi", "completion": "Yes?"}], "Response: Yes?"),
    "alpaca": ("sft", [{"instruction": "Add.", "input": "6 and 7", "output": "13"}], "Add.\n6 and 7"),
    "another column": ("sft", [{"dialogue": CHATS[0]["messages"], "rating": 5}], "Response: Sorry."),
    "contexts": ("sft", [{"instruction": "When?", "context": "At dawn.", "response": "Dawn."}], "At dawn.\nWhen?"),
    "texts": ("sft", [{"text": "The ferry leaves at dawn.", "url": "none"}], "Text of rows.jsonl:1:\nThe ferry"),
    "pairs of texts": ("dpo", pairs_in("texts", 9), "Rejected:  No idea"),
    "pairs of whole texts": ("dpo", pairs_in("whole texts", 9), "Chosen:  Sorry"),
    "pairs of messages": ("dpo", pairs_in("messages", 9), "Chosen: Sorry"),
    "pairs of conversations": ("dpo", pairs_in("whole conversations", 9), "Rejected: No idea"),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(chat_model(tmp_path_factory.mktemp("model")))


@pytest.fixture
def init(model, tmp_path, monkeypatch):
    """Return a function that writes mine.yaml for some rows, and gives what init says."""
    monkeypatch.chdir(tmp_path)

    def init(rows, gpus=0, job=None, model=model):
        return write_config(model, write_rows(tmp_path / "rows.jsonl", rows), tmp_path / "mine.yaml", gpus, job=job)

    return init


@pytest.mark.parametrize("kind", ROWS)
def test_init_writes_a_config_for_the_job_of_the_rows_and_doctor_passes_it(init, kind):
    job, rows, shown = ROWS[kind]
    assert f"and megarl {job} " in init(rows)
    config = load_config("mine.yaml")
    assert config.run.job == job and "lr" not in config.optim.model_fields_set
    assert config.data.has_templates == (kind == "contexts")
    findings = check_config(config)
    assert findings["config"].message == f"megarl {job} would start"
    assert shown in findings["prompt 1"].message and f"data.train: {len(rows)} rows, 0 over" in findings["rows"].message


def test_problems_get_a_config_for_rl_whose_rate_is_left_to_the_command(init):
    assert "megarl train" in init([row | {"question": "1+1?", "answer": "2"} for row in CHATS])
    assert [load_job(job, "mine.yaml", []).optim.lr for job in ("train", "sft")] == [1e-6, 2e-5]


def test_job_overrules_what_the_rows_suggest(init, tmp_path):
    solved = [{"problem": "1+1?", "solution": "One and one more make two, so the sum of both is $\\boxed{2}$."}]
    with pytest.raises(UserError, match="add --job sft"):
        init(solved)
    with pytest.raises(UserError, match="needs the columns chosen and rejected"):
        init(solved, job="dpo")
    init(solved, job="sft")
    assert load_config("mine.yaml").data.answer_key == "solution"
    (tmp_path / "mine.yaml").unlink()
    assert "megarl train" in init(CHATS, job="train")


def test_a_prompt_that_ends_with_a_prefill_is_no_demonstration(init):
    assert "megarl train" in init([{"prompt": [user("A poem, please."), assistant("<think>")]}])


def test_doctor_refuses_what_the_job_would_refuse(init):
    init(CHATS)
    with pytest.raises(UserError, match="demonstrations would be dropped.* data.max_sequence_tokens"):
        check_config(load_config("mine.yaml", ["data.max_sequence_tokens=80", "schedule.prompts_per_step=1"]))


@pytest.mark.slow
def test_plan_shards_a_large_model_without_engines_and_init_writes_its_first_line(init, tmp_path, capsys):
    folder = config_only(tmp_path / "large", positions=32768)
    sizes = {"hidden_size": 5120, "intermediate_size": 25600, "num_hidden_layers": 64, "vocab_size": 151936}
    sizes |= {"num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 128}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | sizes))
    init(pairs_in("messages", 512), gpus=16, model=str(folder))

    def planned(*arguments):
        main(["plan", "mine.yaml", "--gpus", "16", "--json", *arguments])
        return json.loads(capsys.readouterr().out)[0]

    pairs, chats = planned(), planned("run.job=sft")
    assert load_config("mine.yaml", [f"{key}={value}" for key, value in pairs["settings"].items()]) == load_config(
        "mine.yaml"
    )
    assert all(key.startswith("learner.") for key in pairs["settings"]) and pairs["gib"]["engine"] == 0
    assert pairs["seconds"]["reference"] > 0 == chats["seconds"]["reference"]
    assert 1.3 < pairs["seconds"]["update"] / chats["seconds"]["update"] < 1.7, "a pair's prompt is computed once"
    main(["plan", "mine.yaml", "--gpus", "16"])
    assert "for megarl dpo" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["plan", "mine.yaml", "--gpus", "1", "--gpu", "a100"])
    assert "more GPUs" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["pairs of messages", pytest.param("conversations", marks=pytest.mark.full)])
def test_a_rehearsal_runs_every_phase_of_the_job_and_leaves_nothing(init, tmp_path, kind):
    job, rows, _ = ROWS[kind]
    init(rows)
    held_out = pairs_in("messages", 2, first=50) if job == "dpo" else [{"messages": [user("Hi"), assistant("Yes?")]}]
    settings = [f"data.validation={write_rows(tmp_path / 'held_out.jsonl', held_out)}", "schedule.prompts_per_step=2"]
    command = [sys.executable, "-m", "megarl.cli", "rehearse", "mine.yaml", *settings]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    table = done.stdout.partition("Peak GiB")[2]
    assert all(
        f"\n  {phase} " in table for phase in ("start", "update", "validation", "checkpoint", "export", "restore")
    )
    assert ("\n  reference " in table) == (job == "dpo") and "gradient check: " in done.stdout
    assert "2 longest rows" in table and "for 4 ordinary steps" in table and "The rehearsal passed." in table
    assert not (tmp_path / "runs").exists()
