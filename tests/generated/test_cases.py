"""Generated configs, as whole runs: a few fixed cases, and a fixed random sample. `make pairs` has all pairs."""

import re

import pytest
from model_families import FAMILIES

from generated.advice import keys_in
from generated.cases import Case, random_case
from generated.conflicts import RULES, rightly_refuses
from generated.factors import FACTORS, teacher
from generated.settings import KEYS_OF
from generated.trial import Trial, Violation, describe, reduced

pytestmark = pytest.mark.processes

FIXED = [
    "family=qwen3_moe,packing=padded,experts=aux_loss,evaluation=truncated,retention=exports,stage=new_order,"
    "interruption=SIGTERM_in_update,seed=1",
    "recipe=critic,lora=on,kl=in_loss,teacher=other_vocabulary,staleness=drain,environment=scoring,"
    "boundary=empty_evaluation_set,interruption=SIGKILL_in_checkpoint,seed=2",
]
RANDOM = [str(random_case(seed)) for seed in range(4)]
SAMPLE = [pytest.param(case, marks=pytest.mark.full, id=f"random {seed}") for seed, case in enumerate(RANDOM)]
WITH_IMAGES = {
    "llama": "recipe=critic,kl=in_loss,teacher=other_vocabulary,evaluation=plain,data=other_files,seed=4",
    "qwen3": "layout=PP,lora=other_serving,engines=tensor_parallel,retention=exports,seed=5",
    "qwen3_5_text": "precision=bf16,evaluation=plain,seed=6",
    "qwen3_5_moe_text": "precision=bf16,layout=EP,environment=rewarded,seed=7",
    "qwen2": "layout=TP,evaluation=plain,retention=exports,seed=8",
    "qwen3_moe": "layout=EP,lora=on,retention=exports,seed=9",
}
SAMPLE += [
    pytest.param(f"family={name},images=in_rows,{levels}", marks=pytest.mark.full, id=f"images {name}")
    for name, levels in WITH_IMAGES.items()
]
OF_FAMILIES = {  # each kind of parallelism, with packing and recomputation
    "gemma4_text": ["layout=TP,memory=recompute,teacher=other_family", "layout=PP,lora=other_serving,sampling=masked"],
    "gemma4_moe": [
        "layout=EP,memory=recompute,kl=in_loss",
        "layout=CP,sampling=temperature,interruption=SIGKILL_in_update",
    ],
    "gemma4_e": ["layout=TP,packing=shared_prompts,engines=tensor_parallel", "layout=CP,recipe=critic"],
    "nemotron_h": [
        "layout=CP,memory=recompute,packing=shared_prompts",
        "layout=TP,lora=other_serving,engines=tensor_parallel",
    ],
    "smollm3": ["layout=TP,packing=shared_prompts,engines=tensor_parallel", "layout=PP,lora=other_serving"],
    "olmo3": ["layout=TP,memory=recompute,engines=tensor_parallel", "layout=CP,lora=other_serving"],
    "granite": ["layout=PP,recipe=critic", "layout=TP,lora=on,sampling=temperature"],
    "granitemoehybrid": ["layout=TP,lora=other_serving,engines=tensor_parallel", "layout=PP,recipe=critic"],
    "phi3": ["layout=TP,lora=other_serving,engines=tensor_parallel", "layout=PP,packing=shared_prompts"],
    "nemotron_moe": ["layout=PP,recipe=critic"],
    "nemotron_latent": ["layout=EP,memory=recompute,interruption=SIGTERM_in_update"],
}
SAMPLE += [
    pytest.param(f"family={name},{levels},seed={10 + i}", marks=pytest.mark.full, id=f"{name} {i}")
    for name, cases in OF_FAMILIES.items()
    for i, levels in enumerate(cases)
]
SAMPLE.append(  # on processors with bf16 instructions, vLLM packs other weights than in fp32
    pytest.param("family=nemotron_h,precision=bf16,seed=10", marks=pytest.mark.full, id="Mamba in bf16")
)
CARRIED = [
    "environment=branching,memory=offload,evaluation=plain",
    "recipe=resample,engines=two,interruption=SIGKILL_in_update",
]
SAMPLE += [
    pytest.param(f"staleness=carry_over,{levels},seed=1", marks=pytest.mark.full, id=f"carry-over {i}")
    for i, levels in enumerate(CARRIED)
]
SAMPLE += [  # this seed draws the variant with recipe.skip_zero_variance
    pytest.param(
        f"recipe=resample,{level},interruption=SIGKILL_in_update,seed=5", marks=pytest.mark.full, id=f"skipping {i}"
    )
    for i, level in enumerate(["data=mixture", "staleness=drain"])
]
OWN = "filter=own,advantage=own,objective=own,callbacks=own"
WITH_OWN_FUNCTIONS = [
    "recipe=resample,staleness=drain,environment=branching,kl=tracked,updates=mini_batches,data=in_order,seed=64",
    "tasks=several,reward=sum,interruption=SIGKILL_in_update,seed=1183",
]
SAMPLE += [  # these seeds draw the advantages whose parameters are not those of the earlier releases
    pytest.param(f"advantage=own,objective=by_position,seed={seed}", marks=pytest.mark.full, id=f"by position {seed}")
    for seed in (0, 1)
]
SAMPLE += [
    pytest.param(f"{OWN},{levels}", marks=pytest.mark.full, id=f"own functions {i}")
    for i, levels in enumerate(WITH_OWN_FUNCTIONS)
]
WITH_STATE = [
    "hook=resampling,advantage=scoring,kl=tracked,layout=DP,recipe=resample,staleness=drain,seed=1",
    "hook=given,environment=with_state,layout=PP,updates=mini_batches,interruption=SIGKILL_in_update,seed=2",
    "hook=under_original,advantage=scoring,layout=CP,correction=rejection,interruption=SIGTERM_in_update,seed=3",
    "hook=under_original,recipe=sft,seed=2",  # sft calls no hook
]
SAMPLE += [
    pytest.param(f"callbacks=own,objective=with_state,{levels}", marks=pytest.mark.full, id=f"hook and state {i}")
    for i, levels in enumerate(WITH_STATE)
]
OFFLINE = {  # the seeds draw these variants
    "dpo with LoRA": "layout=DP,lora=on,evaluation=plain,interruption=SIGKILL_in_update,seed=1",
    "dpo with a reference": "layout=PP,teacher=alike,updates=mini_batches,evaluation=plain,seed=0",
    "sft on texts": "evaluation=plain,seed=4",
}
SAMPLE += [pytest.param(f"recipe=sft,{levels}", marks=pytest.mark.full, id=name) for name, levels in OFFLINE.items()]
SELF_DISTILLED = [
    "recipe=self_distillation,layout=TP,lora=on,staleness=drain,interruption=SIGKILL_in_update,seed=1",
    "teacher_prompt=function,teacher=served,kl=in_loss,layout=DP,environment=rewarded,interruption=SIGTERM_in_update,"
    "seed=2",
    "teacher_prompt=function,kl=moving_reference,layout=CP,advantage=scoring,objective=own,hook=resampling,"
    "callbacks=own,micro_batches=several,reward=graded,interruption=SIGKILL_in_checkpoint,seed=3",
]
SAMPLE += [
    pytest.param(case, marks=pytest.mark.full, id=f"teacher prompts {i}") for i, case in enumerate(SELF_DISTILLED)
]
CENTERED = [
    "correction=weights,updates=epochs,staleness=interrupting,environment=branching,layout=CP,"
    "interruption=SIGKILL_in_update,seed=1",
    "hook=under_original,correction=rejection,updates=mini_batches,layout=DP,sampling=stop_strings,seed=2",
    "recipe=no_ratio,sampling=truncated,lora=on,layout=TP,interruption=SIGKILL_in_rollout,seed=3",
    "precision=bf16,boundary=speculation,sampling=masked,updates=mini_batches,device=gpu,seed=4",
    "staleness=carry_over,updates=epochs,seed=5",
]
SAMPLE += [
    pytest.param(f"centering=on,{levels}", marks=pytest.mark.full, id=f"centered {i}")
    for i, levels in enumerate(CENTERED)
]
ON_GPUS = "family=qwen3_moe,precision=bf16,layout=DP,evaluation=plain,monitoring=tracing,device=gpu,"
SAMPLE.append(pytest.param(f"{ON_GPUS}interruption=SIGTERM_in_update,seed=3", marks=pytest.mark.full, id="on GPUs"))
ONE_TOKEN = (  # whose responses all get the same score, or all make user_code:raising fail
    "family=qwen3_5_moe_text,precision=bf16,teacher=other_family,correction=rejection,experts=aux_loss,engines=two,"
    "evaluation=truncated,environment=scoring,data=no_answers,retention=best,checkpoint_format=per_rank,"
    "stage=other_settings,boundary=smallest,interruption=SIGTERM_in_update,seed=1739730014"
)
SAMPLE.append(pytest.param(ONE_TOKEN, marks=pytest.mark.full, id="no verdicts"))
RARE = [5001034, 5001153, 5001338, 6002653, 6004133, 6005300]  # seeds with a refusal that one case in a thousand has


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


def may_be_unchecked(trial):
    """A pattern for the oracle's lines. The random cases change with the table of factors, and so may meet a tie."""
    if str(trial.case) in RANDOM:
        return "is within rounding|rounding alone can explain|router_aux_loss"
    family, settings = FAMILIES[trial.case.levels["family"]], trial.settings.stages()["whole"]
    chooses_experts = family.experts and "all_experts" not in settings["+policy"]
    is_noisy = settings.get("model.precision") == "bf16" and (family.hybrid or chooses_experts)
    return "rounding alone can explain" if is_noisy else "$^"


@pytest.mark.needs("bwrap")
@pytest.mark.parametrize("case", [*(pytest.param(case, id=f"fixed {i}") for i, case in enumerate(FIXED)), *SAMPLE])
def test_a_generated_config_trains_correctly(case, tmp_path, cache):
    trial = Trial(Case.parse(case), tmp_path / "case", cache)
    try:
        trial.run()
    except Violation as violation:
        pytest.fail(describe(*reduced(trial, violation)), pytrace=False)
    if unexpected := [line for line in trial.unchecked if not re.search(may_be_unchecked(trial), line)]:
        pytest.fail(describe(trial, "unchecked: " + "\n  ".join(unexpected)), pytrace=False)


@pytest.mark.full
@pytest.mark.needs("bwrap")
def test_a_run_is_correct_whose_only_gradient_is_the_rounding_error_of_balanced_experts(tmp_path, cache):
    trial = Trial(Case.parse(ONE_TOKEN), tmp_path / "case", cache, until="oracle")
    trial.settings.variants["environment"] = {"environment.name": "user_code:scored_turns"}
    trial.settings.variants["boundary"] = {"rollout.max_response_tokens": 1}
    trial.run()
    settings = trial.settings.stages()["whole"]
    assert "all_experts" in settings["+policy"] and settings["rollout.max_response_tokens"] == 1
    assert all(re.search(may_be_unchecked(trial), line) for line in trial.unchecked)


@pytest.mark.full
@pytest.mark.needs("bwrap")
@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_a_drafter_trains_correctly_on_gpus_and_its_refusal_on_cpus_can_be_followed(device, tmp_path, cache):
    case = Case.of(boundary="speculation", device=device)
    variants = {factor: FACTORS[factor][level][0] for factor, level in case.levels.items()}
    variants["boundary"] = next(each for each in FACTORS["boundary"]["speculation"] if "rollout.sample_drafts" in each)
    trial = Trial(case, tmp_path / "case", cache, variants, until="oracle")
    trial.run()
    assert not trial.unchecked and trial.settings.advised == ({"rollout.drafter": None} if device == "cpu" else {})


@pytest.mark.full
def test_advice_leads_to_an_accepted_config_in_many_more_cases_than_can_train(tmp_path, cache):
    for case in map(random_case, [*range(500), *RARE]):
        trial = Trial(case, tmp_path, cache)
        assert trial.settings.negotiate(trial.configs), case


def test_a_teacher_can_rule_out_pipeline_parallelism(tmp_path, cache):
    case = Case.of(layout="PP", teacher="other_family", kl="tracked")
    variants = {factor: FACTORS[factor][level][0] for factor, level in case.levels.items()}
    trial = Trial(case, tmp_path / "case", cache, variants | {"teacher": teacher("gemma4_e")})
    refusal, settings = trial.refusal(), trial.settings.stages()["whole"]
    assert rightly_refuses(refusal, settings)
    assert not rightly_refuses(refusal, settings | teacher("qwen2"))


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: " x ".join(levels[0] for levels in rule.values()))
def test_a_conflict_is_refused_in_a_line_about_its_settings(rule, tmp_path, cache):
    levels = {factor: among[0] for factor, among in rule.items()}
    teacher = "alike" if levels.get("recipe") == "distillation" else "none"
    case = Case.of(**{"precision": "bf16", "teacher": teacher} | levels)
    variants = {factor: FACTORS[factor][level][0] for factor, level in case.levels.items()}
    trial = Trial(case, tmp_path / "case", cache, variants)
    assert {*keys_in(trial.refusal() or "")} & {key for factor in levels for key in KEYS_OF[factor]}
