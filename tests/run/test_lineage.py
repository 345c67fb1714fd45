"""A model card names its base, data, reward and results through several stages, and keeps the user's additions."""

import shutil

import pytest

from megarl.config import load_config, yaml12
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.models.storage.export import exporting
from megarl.run.export_files import policy_files
from megarl.run.model_card import results_section

COMMIT = "a" * 40


def export(folder, command, *overrides, rows=(), overlap=None):
    config = load_config("quickstart", [f"run.dir={folder}", *overrides])
    shutil.copytree(BUILT_IN_MODEL, folder / "hf", dirs_exist_ok=True)
    with exporting(folder / "hf") as new:
        files = policy_files(config, command, overlap).with_results(results_section(rows))
        (new / "README.md").write_text(files.of_model["README.md"])
    shutil.copy(BUILT_IN_MODEL / "model.safetensors", folder / "hf")
    return (folder / "hf/README.md").read_text()


@pytest.mark.parametrize("is_on_the_hub", [True, False])
def test_the_third_stage_names_the_base_and_each_earlier_stage(tmp_path, is_on_the_hub):
    base = (
        shutil.copytree(BUILT_IN_MODEL, tmp_path / f"models--lab--tiny/snapshots/{COMMIT}")
        if is_on_the_hub
        else "built-in"
    )
    loss, accuracy = (
        [{"step": 5, "validation/loss": 0.5}],
        [{"step": step, "eval/avg@8": step / 8} for step in (0, 1, 2)],
    )
    export(tmp_path / "warm", "sft", f"model.path={base}", f"data.train={tmp_path}/solved.jsonl", rows=loss)
    export(tmp_path / "rl", "train", f"model.path={tmp_path}/warm/hf", "reward.name=mine:right", rows=accuracy)
    card = export(tmp_path / "last", "train", f"model.path={tmp_path}/rl/hf")
    facts = yaml12.load(card.split("```yaml")[1].partition("```")[0])
    assert facts["base_model"] == (f"lab/tiny@{COMMIT}" if is_on_the_hub else "built-in") and str(tmp_path) not in card
    assert ("base_model: lab/tiny\n---" in card) == is_on_the_hub
    assert (facts["data"], facts["reward"]) == (["arithmetic"], "math")
    warm, rl = facts["earlier_stages"]
    assert warm == {"recipe": "sft", "data": ["solved.jsonl"], "results": {"step 5": {"validation/loss": 0.5}}}
    assert (rl["reward"], rl["results"]) == ("mine:right", {"step 0": {"avg@8": 0}, "step 2": {"avg@8": 0.25}})


def test_a_later_export_has_its_own_results_and_the_users_additions(tmp_path):
    card = export(tmp_path, "train", rows=[{"step": 1, "eval/avg@8": 0.25}])
    (tmp_path / "hf/README.md").write_text(card.replace("tags:", "license: mit\ntags:") + "\nMy notes.\n")
    card = export(tmp_path, "train", rows=[{"step": 2, "eval/avg@8": 0.75}])
    assert "0.75" in card and "0.25" not in card and "license: mit" in card and card.endswith("My notes.\n")
    assert not [*tmp_path.glob("hf/README.md.*")]


def test_a_later_stage_says_that_an_earlier_one_has_trained_on_evaluation_problems(tmp_path):
    export(tmp_path / "first", "train", overlap={"math500": 3})
    card = export(tmp_path / "second", "train", f"model.path={tmp_path}/first/hf")
    (first,) = yaml12.load(card.split("```yaml")[1].partition("```")[0])["earlier_stages"]
    assert first["evaluation_problems_trained_on"] == {"math500": 3}
