"""megarl init --from, for the configs of TRL's SFTTrainer and DPOTrainer."""

import ast
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from preference_pairs import assistant, pairs_in, user, write_rows

from megarl.commands.init import write_translation
from megarl.commands.migration.trl_offline_keys import KEYS
from megarl.config import load_config
from megarl.types import UserError

COMMON = "model_name_or_path: org/model\ndataset_name: {data}\nnum_processes: 2\n"


@pytest.fixture
def translated(tmp_path):
    """Return a function that gives the config of a file with these further lines, and what init says."""

    def translated(lines, *overrides, name="job.yaml", rows=None, job=None):
        data = write_rows(tmp_path / "rows.jsonl", rows) if rows else "org/data"
        (tmp_path / name).write_text(COMMON.format(data=data) + lines)
        (out := tmp_path / "mine.yaml").unlink(missing_ok=True)
        said = write_translation(tmp_path / name, [*overrides], out, job)
        return load_config(out), said

    return translated


def test_an_sft_job_keeps_its_batch_its_rate_and_its_validation(translated):
    lines = "packing: true\ngradient_accumulation_steps: 4\neval_strategy: steps\neval_steps: 25\nnum_train_epochs: 2\n"
    config, said = translated(lines + "use_peft: true\nlora_dropout: 0\nlora_r: 8\n")
    assert (config.run.job, config.run.epochs, config.run.evaluate_every) == ("sft", 2, 25)
    assert (config.schedule.prompts_per_step, config.optim.lr, config.learner.lora.rank) == (64, 2e-5, 8)
    assert (config.data.validation, config.data.eval_split, config.data.eval) == ("org/data", "test", None)
    assert "not packed sequences" in said and "Only the assistant's turns" in said and "megarl sft" in said


def test_a_dpo_job_keeps_its_beta_and_has_room_for_its_longest_pair(translated):
    config, said = translated(
        "beta: 0.05\nmax_length: 32000\nloss_type: [sigmoid]\nlabel_smoothing: 0.2\nuse_peft: true\n"
    )
    assert (config.run.job, config.dpo.beta, config.dpo.label_smoothing, config.optim.lr) == ("dpo", 0.05, 0, 1e-6)
    assert config.learner.micro_batch_tokens == 64000 and "dpo.label_smoothing=0.2" in said


@pytest.mark.parametrize(
    ("job", "rows", "expected"),
    [
        ("sft", [{"text": "Dawn."}], {"text_key": "text", "max_sequence_tokens": 1024, "chat_template": False}),
        ("sft", [{"messages": [user("Hi"), assistant("Yes?")]}], {"chat_template": True, "assistant_turns": "all"}),
        ("sft", [{"prompt": [user("Hi")], "completion": [assistant("Yes?")]}], {"assistant_turns": "last"}),
        ("dpo", pairs_in("texts", 1), {"chat_template": False, "max_sequence_tokens": None}),
        ("dpo", pairs_in("whole conversations", 1), {"chat_template": True}),
    ],
)
def test_local_rows_are_read_as_trl_reads_them(translated, job, rows, expected):
    config, _ = translated("", rows=rows, job=job)
    assert config.data.model_dump(include={*expected}) == expected


def test_a_file_whose_keys_fit_both_jobs_needs_a_name_or_job(translated):
    assert [translated("max_length: 64\n", name=f"my_{job}.yaml")[0].run.job for job in KEYS] == ["sft", "dpo"]
    with pytest.raises(UserError, match="with --job sft or --job dpo"):
        translated("max_length: 64\n")


@pytest.mark.parametrize(
    ("job", "setting"),
    [
        ("sft", "loss_type=dft"),
        ("sft", "chat_template_path=other"),
        ("sft", "label_smoothing_factor=0.1"),
        ("sft", "no_such_key=1"),
        ("dpo", "loss_type=ipo"),
        ("dpo", "loss_type=[sigmoid, sft]"),
        ("dpo", "sync_ref_model=true"),
        ("dpo", "f_divergence_type=js_divergence"),
    ],
)
def test_what_changes_training_and_has_no_equivalent_is_named(translated, job, setting):
    with pytest.raises(UserError, match=f"{setting.partition('=')[0]}=") as refusal:
        translated("", setting, job=job)
    assert len(str(refusal.value).splitlines()) == 1


@pytest.mark.parametrize("job", KEYS)
def test_every_key_of_the_installed_trl_is_known_with_its_default(job):
    file = Path(sys.prefix, f"trl/trl/trainer/{job}_config.py")
    if not file.exists():
        pytest.skip("needs TRL: make trl")
    keys = KEYS[job]
    fields = [node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.AnnAssign)]
    assert len(fields) > 15
    for field in fields:
        name, options = field.target.id, {option.arg: option.value for option in field.value.keywords}
        assert any(fnmatchcase(name, pattern) for pattern in (*keys.defaults, *keys.fixed, *keys.irrelevant)), name
        if name in keys.defaults and "default" in options:
            assert keys.defaults[name] == ast.literal_eval(options["default"]), name
