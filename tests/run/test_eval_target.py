"""What `megarl eval` evaluates when it is given a run."""

import json
import shlex
from pathlib import Path

import pytest

from megarl.config import dump_config, load_config
from megarl.run.eval_store import check_continues
from megarl.run.eval_target import evaluation_of
from megarl.types import UserError

LATEST = "my run/checkpoints/step_000004"


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = load_config("quickstart", ["run.dir=my run", "eval.samples_per_prompt=3"])
    files = {"config.yaml": dump_config(config), "versions.json": '{"megarl": "0.2.0"}', "metrics.jsonl": "{}\n"}
    for step in (2, 4):
        files[f"checkpoints/step_{step:06d}/metadata.json"] = "{}"
        files[f"checkpoints/step_{step:06d}/state.json"] = json.dumps({"step": step})
    for name, text in files.items():
        Path("my run", name).parent.mkdir(parents=True, exist_ok=True)
        Path("my run", name).write_text(text)


@pytest.mark.parametrize(
    ("arguments", "model", "folder"),
    [
        (["my run"], LATEST, "my run/evaluations/step_000004"),
        (["my run/config.yaml"], LATEST, "my run/evaluations/step_000004"),
        (["my run/config.yaml", "run.dir=other"], LATEST, "other"),
        (["my run/", "run.dir=other"], LATEST, "other"),
        (["my run", f"model.path={LATEST[:-1]}2"], f"{LATEST[:-1]}2", "my run/evaluations/step_000002"),
        (["my run", "model.path=org/name"], "org/name", "my run/evaluations/org_name"),
    ],
)
def test_a_run_stands_for_its_latest_checkpoint_and_its_settings(arguments, model, folder):
    config = load_config(*evaluation_of(arguments[0], arguments[1:]))
    assert (config.model.path, config.run.dir, config.eval.samples_per_prompt) == (model, folder, 3)
    check_continues(config)


def test_the_advice_for_a_runs_own_config_leads_to_the_trained_model():
    with pytest.raises(UserError) as refused:
        check_continues(load_config(*evaluation_of("quickstart", ["run.dir=my run"])))
    advice = str(refused.value)
    _, _, run = shlex.split(advice[advice.index("megarl eval") :])
    assert load_config(*evaluation_of(run, [])).model.path == LATEST


def test_another_folder_is_refused_unless_a_built_in_config_has_its_name():
    Path("other").mkdir()
    with pytest.raises(
        UserError, match="^other holds no run; .*: megarl eval CONFIG model.path=other run.dir=evals/other$"
    ):
        evaluation_of("other", [])
    Path("quickstart").mkdir()
    assert evaluation_of("quickstart", []) == ("quickstart", [])


@pytest.mark.parametrize("checkpoint", [LATEST, "my run/checkpoints/step_4"])
def test_a_checkpoint_is_evaluated_with_the_settings_of_its_run(checkpoint):
    config = load_config(*evaluation_of(checkpoint, []))
    assert Path(config.model.path).resolve() == Path(LATEST).resolve() and config.eval.samples_per_prompt == 3
    assert config.run.dir.endswith("my run/evaluations/step_000004")
    with pytest.raises(UserError, match="step_000003 is not a folder; name one that is kept: .*step_000004"):
        evaluation_of("my run/checkpoints/step_3", [])


@pytest.mark.parametrize("export", ["hf", "exports/step_000002/hf"])
def test_so_is_an_export(export):
    (model := Path("my run", export)).mkdir(parents=True, exist_ok=True)
    (model / "config.json").write_text("{}")
    config = load_config(*evaluation_of(str(model), []))
    assert Path(config.model.path).resolve() == model.resolve() and config.eval.samples_per_prompt == 3
