"""A study's file: what becomes of it, and what is refused."""

import pytest
from folders import write_config

from megarl.algorithms import Recipe
from megarl.config import dump_config, load_config
from megarl.study.config import load_study
from megarl.types import UserError

SCALES = """\
study:
  dir: {folder}/study
  recipes: [raft, grpo]
  seeds: [3, 4]
  overrides: {{grpo: {{optim.lr: 1e-05, recipe.clip_high: 0.3}}}}
  scales: {{tiny: {{dir: {folder}/tiny, seeds: [0], set: {{run.steps: 2, optim.lr: 0.5}}}}}}
model: {{path: {model}}}
data: {{train: arithmetic, eval: arithmetic, max_prompt_tokens: 16}}
run: {{steps: 9}}
optim: {{lr: 0.1}}
"""


def test_rows_are_recipes_by_seeds_seed_by_seed(tmp_path):
    study = load_study(write_config(tmp_path, text=SCALES))
    assert [row.name for row in study.rows] == ["raft seed 3", "grpo seed 3", "raft seed 4", "grpo seed 4"]
    row = study.rows[3]
    assert row.folder == tmp_path / "study/grpo/seed_4" and row.config.run.seed == 4 and row.config.run.steps == 9


def test_a_recipe_wins_over_the_command_line_over_the_scale_over_the_file(tmp_path):
    file = write_config(tmp_path, text=SCALES)
    raft, grpo = load_study(file, "tiny").rows
    assert raft.folder == tmp_path / "tiny/raft/seed_0" and raft.config.run.steps == 2
    assert (raft.config.optim.lr, grpo.config.optim.lr) == (0.5, 1e-5)
    assert grpo.config.recipe.clip_high == 0.3 and grpo.config.recipe.scale == "group_std"
    raft, grpo = load_study(file, "tiny", ["optim.lr=0.7", "study.recipes=[raft, grpo]"]).rows
    assert (raft.config.optim.lr, grpo.config.optim.lr) == (0.7, 1e-5)


def test_a_recipe_of_ones_own_is_what_the_overrides_say(tmp_path):
    own = "{mine: {recipe: {base: grpo, scale: none}}, wide: {recipe.base: grpo, recipe.clip_high: 0.4}}"
    overrides = ["study.recipes=[grpo, mine, wide]", f"study.overrides={own}"]
    study = load_study(write_config(tmp_path), overrides=overrides)
    grpo, mine, wide, *_ = (row.config.recipe for row in study.rows)
    assert mine == Recipe.named("grpo", name="mine", scale="none")
    assert wide == Recipe.named("grpo", name="wide", clip_high=0.4) != grpo
    assert study.rows[1].folder == tmp_path / "study/mine/seed_0"


def test_the_shipped_study_has_the_papers_thirteen_recipes_and_three_seeds():
    study = load_study("configs/study_minimal.yaml")
    assert len(study.recipes) == 13 and len(study.seeds) == 3 and study.rows[0].config.run.track_kl
    assert (
        len({row.config.schedule.prompts_per_step * row.config.schedule.samples_per_prompt for row in study.rows}) == 1
    )
    assert len(load_study("configs/study_minimal.yaml", "smoke").rows) == 6


REFUSED = {
    "unknown key": (["study.recipe=[raft]"], "study.recipe is not a known key, did you mean recipes?"),
    "unknown key of a scale": (["study.scales={tiny: {sed: [1]}}"], "study.scales.tiny.sed is not a known key, did"),
    "unknown key of a run": (["run.step=3"], "run.step is not a known key, did you mean steps?"),
    "unknown recipe": (["study.recipes=[raft, grop]"], "'grop' is unknown, did you mean grpo?"),
    "unknown recipe of an override": (["study.overrides={grop: {}}"], "'grop' is unknown, did you mean grpo?; one of"),
    "recipe twice": (["study.recipes=[raft, raft]"], "raft is given twice"),
    "no seeds": (["study.seeds=[]"], "study.seeds=[]"),
    "a recipe beside the study": (["recipe=grpo"], "recipe: a study sets it for each run"),
    "a seed beside the study": (["run.seed=1"], "run.seed: a study sets it for each run"),
    "a value that no run accepts": (["optim.lr=-1"], "optim.lr=-1"),
    "a scale among the settings": (["study.scale=tiny"], "study.scale=tiny: choose the scale with --scale"),
    "nothing held out": (["data.eval=null"], "data.eval is required in a study"),
    "KL at another temperature": (
        ["run.track_kl=true", "eval.temperature=0.5"],
        "KL and entropy would not be measured",
    ),
    "steps of one recipe": (["study.overrides.grpo.run.steps=9"], "run.steps=9 for grpo, but 8 for raft: runs are"),
    "data of one recipe": (["study.overrides.grpo.data.eval_limit=9"], "data.eval_limit=9 for grpo, but 40 for raft"),
    "evaluation of one recipe": (["study.overrides.grpo.eval.temperature=0.5"], "eval.temperature=0.5 for grpo, but"),
    "evaluation by way of rollout": (
        ["study.overrides.raft_pp.rollout.max_response_tokens=9"],
        "eval.max_response_tokens=9 for raft_pp, but 24 for raft",
    ),
    "a start of one recipe": (["study.overrides.grpo.model.path=x"], "model.path='x' for grpo, but"),
    "a recipe of a recipe": (
        ["study.overrides={grpo: {recipe: raft}}"],
        "grpo.recipe: a study sets it for each run; name",
    ),
    "a name of a recipe": (
        ["study.overrides={grpo: {recipe.name: x}}"],
        "grpo.recipe.name: a study sets it for each run; name",
    ),
    "a base of a recipe": (
        ["study.overrides={grpo: {recipe: {base: raft}}}"],
        "study.overrides.grpo.recipe.base: a study sets it",
    ),
    "a folder of a recipe": (["study.overrides.grpo.run.dir=x"], "sets it for each run; name study.dir"),
    "a seed of a recipe": (["study.overrides.grpo.run.seed=1"], "sets it for each run; name study.seeds"),
    "a study of a recipe": (
        ["study.overrides.grpo.study.seeds=[1]"],
        "it applies to the study, not to a run; name study.seeds",
    ),
    "a section that is a number": (["run=4"], "run=4: should be a section of keys"),
    "a section that is nothing": (["optim="], "optim=None: should be a section of keys"),
    "a section of a recipe that is a number": (
        ["study.overrides={grpo: {run: 4}}"],
        "run=4: should be a section of keys",
    ),
    "overrides that are a number": (["study.overrides=4"], "study.overrides=4: should be dictionary"),
    "settings that are a number": (["study.overrides={grpo: 4}"], "study.overrides.grpo=4: should be dictionary"),
    "a study that is a number": (["study=4"], "study=4: should be a section of keys"),
    "keys that are numbers": (["study.overrides={grpo: {4: 1}}"], "study.overrides.grpo.4"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_mistake_is_refused_by_its_key(tmp_path, name):
    overrides, words = REFUSED[name]
    with pytest.raises(UserError) as caught:
        load_study(write_config(tmp_path), overrides=overrides)
    assert words in str(caught.value) and "\n" not in str(caught.value)
    assert not (tmp_path / "study").exists()


REFUSED_OF_A_SCALE = {
    "recipe.clip_high: 0.3": "tiny.set.recipe.clip_high: it would apply to every recipe; name it in study.overrides",
    "recipe: grpo": "set.recipe: it would apply to every recipe; name it in study.recipes",
    "run.seed: 3": "study.scales.tiny.set.run.seed: a study sets it for each run; name study.seeds",
    "run: {dir: x}": "study.scales.tiny.set.run.dir: a study sets it for each run; name study.dir",
    "study.seeds: [4]": "study.scales.tiny.set.study.seeds: it applies to the study, not to a run; put seeds "
    "in the scale itself, not under its key `set`",
}


@pytest.mark.parametrize("setting", REFUSED_OF_A_SCALE)
def test_a_scale_sets_what_belongs_to_training_runs(tmp_path, setting):
    text = SCALES.replace("run.steps: 2", setting.replace("{", "{{").replace("}", "}}"))
    with pytest.raises(UserError) as caught:
        load_study(write_config(tmp_path, text=text), "tiny")
    assert REFUSED_OF_A_SCALE[setting] in str(caught.value) and "\n" not in str(caught.value)


def test_a_setting_may_be_written_as_a_section_and_leaves_the_rest_of_it(tmp_path):
    text = SCALES.replace("optim.lr: 1e-05", "optim: {{lr: 0.3}}").replace("optim: {{lr: 0.1}}", "optim: {{eps: 0.25}}")
    raft, grpo, *_ = load_study(
        write_config(tmp_path, text=text), overrides=["study.overrides.raft.optim.beta1=0.5"]
    ).rows
    assert (grpo.config.optim.lr, grpo.config.optim.eps) == (0.3, 0.25)
    assert (raft.config.optim.beta1, raft.config.optim.eps, grpo.config.optim.beta1) == (0.5, 0.25, 0.9)


@pytest.mark.parametrize("section", ["run", "model", "data", "optim", "eval"])
def test_a_section_of_the_file_that_is_no_section_is_refused_by_name(tmp_path, section):
    lines = [line for line in SCALES.splitlines() if not line.startswith(f"{section}:")]
    with pytest.raises(UserError, match=f"^{section}=4: should be a section of keys$"):
        load_study(write_config(tmp_path, text="\n".join([*lines, f"{section}: 4"])))


def test_an_unknown_scale_a_missing_file_and_a_file_without_a_study_are_refused(tmp_path):
    with pytest.raises(UserError, match="no 'tinny', did you mean tiny"):
        load_study(write_config(tmp_path, text=SCALES), "tinny")
    with pytest.raises(UserError, match=r"gone.yaml does not exist"):
        load_study(tmp_path / "gone.yaml")
    with pytest.raises(UserError, match="expected a study section"):
        load_study("configs/quickstart.yaml")


def test_a_changed_config_is_refused_for_a_folder_that_was_begun_and_more_seeds_are_not(tmp_path):
    file = write_config(tmp_path)
    row = load_study(file).rows[1]
    row.folder.mkdir(parents=True)
    (row.folder / "config.yaml").write_text(dump_config(row.config))
    assert load_config(row.folder / "config.yaml") == row.config
    with pytest.raises(UserError, match=r"optim.lr=0.5, but .*raft_pp/seed_0 was run with 1e-06; keep it"):
        load_study(file, overrides=["optim.lr=0.5"])
    with pytest.raises(UserError, match=r"recipe.clip_high=0.4"):
        load_study(file, overrides=["study.overrides={raft_pp: {recipe.clip_high: 0.4}}"])
    assert len(load_study(file, overrides=["study.seeds=[0, 1, 2, 3]"]).rows) == 12
    load_study(file, overrides=["learner.world_size=2", "rollout.engines=2", "run.checkpoint_every=7"])
    load_study(file, overrides=["study.overrides={grpo: {recipe.clip_high: 0.4}}"])


def test_a_study_keeps_the_default_precision_of_the_machine_that_began_it(tmp_path, monkeypatch):
    file = write_config(tmp_path, text=SCALES)
    with monkeypatch.context() as on_a_gpu:
        on_a_gpu.setattr("megarl.config.hardware_defaults.gpu_capability", lambda: (9, 0))
        row = load_study(file).rows[0]
    row.folder.mkdir(parents=True)
    (row.folder / "config.yaml").write_text(dump_config(row.config))
    assert {row.config.model.precision for row in load_study(file).rows} == {"bf16"}
    with pytest.raises(UserError, match="model.precision='fp32', but .* was run with 'bf16'"):
        load_study(file, overrides=["model.precision=fp32"])
