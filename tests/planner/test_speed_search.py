"""Which speed settings `megarl plan` proposes, in which line, and how it divides GPUs."""

import json

import pytest
from published_drafters import like_deepseeks, write_config
from published_models import MODELS

from megarl.cli import main
from megarl.config import load_config
from megarl.planner.nodes import gpus_of
from megarl.planner.parameters import planned_architecture
from megarl.planner.speed_settings import SPEED_SETTINGS, Effect, Run, overrides_of, pasted, with_overrides
from megarl.recipes.recipe import RECIPES

CHANGES_SAMPLES = {"rollout.quantization", "rollout.kv_cache_dtype", "schedule.max_staleness", "recipe.mismatch"}


@pytest.fixture
def planned(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("megarl.commands.plan.sync_seconds", lambda *_: 1.0)

    def plan(name, *arguments, config=None, as_json=True):
        (model := tmp_path / name).mkdir(exist_ok=True)
        (model / "config.json").write_text(json.dumps(MODELS[name][1]))
        main(["plan", str(config or name), f"model.path={model}", *map(str, arguments), *["--json"] * as_json])
        said = capsys.readouterr().out
        return {line["effect"]: line for line in json.loads(said)[0]["faster"]} if as_json else " ".join(said.split())

    return plan


def test_only_the_second_line_changes_the_samples_and_it_has_its_correction(planned):
    lines = planned("qwen3_4b")
    assert not lines["none"]["overrides"].keys() & CHANGES_SAMPLES and lines["none"]["speed_up"] >= 1
    corrected = lines["corrected"]
    assert {"rollout.kv_cache_dtype": "fp8", "recipe.mismatch": "token_tis"}.items() <= corrected["overrides"].items()
    assert corrected["speed_up"] > 1.4 and "recipe.old_policy" not in corrected["overrides"]


def test_qwen2_gets_carry_over_but_no_fp8_cache_and_an_a100_no_fp8(planned):
    overrides = planned("justrl_1_5b", "--gpus", 32)["corrected"]["overrides"]
    assert overrides["rollout.weight_update"] == "carry_over" and "rollout.kv_cache_dtype" not in overrides
    assert "fp8" not in str(planned("qwen3_4b", "--gpu", "a100"))


def test_a_line_with_an_fp8_cache_takes_back_the_dcp_that_a_run_would_refuse(planned):
    engines = "rollout.engines=1", "rollout.tensor_parallel_size=8", "rollout.decode_context_parallel_size=2"
    overrides = planned("qwen3_30b_a3b_lora", *engines)["corrected"]["overrides"]
    assert overrides["rollout.kv_cache_dtype"] == "fp8" and overrides["rollout.decode_context_parallel_size"] == 1


def test_merged_adapters_are_proposed_with_a_correction_and_only_for_adapters(planned):
    lines = planned("qwen3_32b_lora")
    assert "rollout.lora" not in lines["none"]["overrides"]
    assert lines["corrected"]["overrides"]["rollout.lora"] == "merged"
    assert "recipe.mismatch" in lines["corrected"]["overrides"]
    assert "rollout.lora" not in planned("qwen3_32b")["corrected"]["overrides"]


def test_a_config_without_speed_settings_is_planned_in_bf16_and_leaves_its_sizes_to_the_run(planned, tmp_path):
    (file := tmp_path / "mine.yaml").write_text("{data: {train: gsm8k}, rollout: {max_response_tokens: 8192}}")
    lines = planned("justrl_1_5b", config=file)
    assert lines == planned("justrl_1_5b", "model.precision=bf16", config=file)
    assert not {"rollout.gpu_memory_utilization", "learner.micro_batch_tokens"} & lines["none"]["overrides"].keys()
    small = planned("justrl_1_5b", "rollout.gpu_memory_utilization=0.2", config=file)["none"]
    assert small["speed_up"] > 1.05 and small["overrides"]["rollout.gpu_memory_utilization"] > 0.4


def test_drafts_are_proposed_from_a_head_or_a_measurement_and_taken_back_if_they_lose(planned, tmp_path):
    drafts = "rollout.speculative_tokens"
    assert drafts not in planned("justrl_1_5b", "--gpus", 32)["none"]["overrides"]
    assert planned("justrl_1_5b", "--gpus", 32, "--acceptance", 2)["none"]["overrides"][drafts] == 4
    assert planned("qwen3_5_4b")["none"]["overrides"][drafts] == 4
    drafter = f"rollout.drafter={write_config(tmp_path / 'drafter', like_deepseeks('qwen3_4b'))}"
    assert "rollout.drafter" not in planned("qwen3_4b", drafter)["none"]["overrides"]
    assert planned("qwen3_4b", drafter, "--acceptance", 1)["none"]["overrides"]["rollout.drafter"] is None
    with pytest.raises(SystemExit):  # it is for another model
        planned("justrl_1_5b", drafter)
    drafter = f"rollout.drafter={write_config(tmp_path / 'beside_head', like_deepseeks('qwen3_5_4b'))}"
    instead = planned("qwen3_5_4b", drafter, "--acceptance", 2)["none"]["overrides"]  # the head drafts for less
    assert instead["rollout.drafter"] is None and instead[drafts] == 4


@pytest.mark.parametrize("recipe", RECIPES)
def test_every_recipe_accepts_the_corrected_settings_and_gets_what_was_planned(recipe, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(MODELS["qwen3_4b"][1]))
    given = [f"recipe={recipe}", "learner.micro_batch_tokens=65536", "run.track_kl=true", f"model.reference={tmp_path}"]
    config = load_config("qwen3_4b", given := [*given, "learner.lora.rank=8"])
    run = Run(config, planned_architecture(str(tmp_path)), (9, 0))
    for setting in SPEED_SETTINGS:
        if setting.effect is Effect.CORRECTED and setting.suits(run):
            overrides = overrides_of([setting], config)
            assert with_overrides(config, overrides) == load_config("qwen3_4b", [*given, *pasted(overrides).split()])


@pytest.mark.parametrize(("placement", "gpus"), [("disaggregated", 8), ("disaggregated", 16), ("ray", 16)])
def test_separate_engines_and_the_learner_divide_the_gpus(placement, gpus, tmp_path, capsys):
    (tmp_path / "config.json").write_text(json.dumps(MODELS["qwen3_4b"][1]))
    given = f"""model.path={tmp_path} rollout.placement={placement} rollout.weight_update=in_flight learner.offload=none
        schedule.max_staleness=1 recipe.mismatch=token_tis""".split()
    main(["plan", "qwen3_4b", *given, "--gpus", str(gpus), "--json"])
    for layout in json.loads(capsys.readouterr().out):
        config = load_config("qwen3_4b", [*given, *pasted(layout["settings"]).split()])
        assert gpus_of(config, config.learner.world_size) == gpus and layout["seconds"]["overlap"] < 0
        assert config.learner.world_size < gpus / 2, "its long responses take most of the time"


@pytest.mark.full
def test_the_plan_says_how_many_ranks_each_node_starts(planned):
    said = planned("qwen3_30b_a3b_async", "--gpus", 32, as_json=False)
    assert "The learner gets 16 GPUs and the engines 16. Start 4 ranks on each node" in said
