"""Whole jobs on emulated GPUs, with `cuda` in ranks and engines, and what each of them must do."""

import contextlib
import math
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import emulated_gpu
import loaded_from_disk
import oracle
import psutil
import tiny_drafters
import torch
from clusters import on_ray, on_two_nodes
from generated import inputs
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from safetensors.torch import load_file
from small_runs import rows_of
from vision_models import TORCHVISION
from whole_runs import megarl

BASE = f"""model.precision=bf16 run.steps=2 run.checkpoint_every=1 run.keep_every=1 rollout.engines=auto
    rollout.max_response_tokens=8 rollout.max_sequences=8 rollout.verify_every=1 rollout.stall_seconds=60
    {SMALL_GRAPHS}"""
FP8, REPLAY = "recipe.mismatch=token_tis rollout.quantization=fp8_per_", "rollout.routing_replay=true"
APART = "rollout.placement=disaggregated learner.world_size=1"
TP, EP = "rollout.tensor_parallel_size=2", "rollout.tensor_parallel_size=2 rollout.expert_parallel=true"
STALE = "schedule.max_staleness=1 recipe.mismatch=token_tis run.steps=3"
LORA, MASKED = (
    "learner.lora.rank=4 optim.lr=1e-2 run.track_kl=true",
    "rollout.sampling_mask=true rollout.top_p=0.9 rollout.top_k=8 reward.grade_truncated=true",
)
EXPERT_LORA = f"{LORA} {REPLAY} learner.lora.targets=[experts] learner.lora.expert_rank=3"
AWAKE = "rollout.sleep=null learner.micro_batch_tokens=null"  # as a run chooses for a tiny model
SHARED = "learner.share_prompts=true"
# For a random model whose log-probs FP8 moves by 0.26 in transformers too. The oracle holds engines to that error.
NOISY = "rollout.max_logprob_difference=0.5"
DCP = "rollout.decode_context_parallel_size=2"
# Prompts of 110 tokens: four cache blocks on each of two workers. A group's later responses find 96 of them cached.
LONG_PROMPTS = f"data.max_prompt_tokens=120 data.prompt_template={str(7**124)[:105]}{{problem}}"
MLA_PREFILL = {"EMULATED_MLA_DECODE_TOKENS": "8"}  # so that the rest of such a prompt takes the prefill path
IMAGES = "data.images=true data.chat_template=true data.max_prompt_tokens=32"
DRAFTS, FEW = "rollout.speculative_tokens=2", "schedule.prompts_per_step=2 reward.grade_truncated=true"
CARRIED = f"{STALE} rollout.weight_update=carry_over rollout.max_response_tokens=12 optim.lr=3e-3"
DRAFTER = "rollout.drafter=models/"  # and a layout of tiny_drafters; only those of the built-in model are trained
CUSTOM = """recipe.group_hook=user_code:giving recipe.advantage=user_code:of_scoring
    recipe.token_objective=user_code:of_marks run.callbacks=[user_code:curriculum] run.track_kl=true"""
QWEN4 = "qwen4_moe few_states published_indexer"
# Responses end at three times its budget. The interpreter takes long for a prefill.
SPARSE = f"data.max_prompt_tokens=32 data.prompt_template={7**12}{{problem}} rollout.stall_seconds=600"
EXPANDABLE = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
FP8_WEIGHTS = {"EMULATED_KEEP_FP8_WEIGHTS": "1"}  # for engines that neither shard nor pad their matrices
OWN_LAYERS = ("without Transformer Engine's faster layers",)
NO_TE = {emulated_gpu.NO_TRANSFORMER_ENGINE: "1"}
AMPERE = NO_TE | {"EMULATED_CAPABILITY": "8.6", "EMULATED_GIB": "22"}
FROM_DISK = {"MEGARL_TEST_HOOK": loaded_from_disk.__file__}  # a planted bug takes its place
UNHEALTHY = "alarm|warning|(Future|User)Warning|Traceback|damaged|starting another|repeat|pinned host memory"


class Job(NamedTuple):
    model: str  # a family, and traits of generated.inputs
    gpus: int
    settings: str
    variables: dict[str, str] = {}  # noqa: RUF012
    says: tuple[str, ...] = ()  # what it must report, although a healthy job doesn't
    undecided: str = "$^"  # tensors whose gradient transformers' own rounding may hide
    launch: Callable = megarl


def killed_and_resumed(*arguments, **named):
    killed = megarl(*arguments, failpoint="rank 0 update 2", **named)
    assert "killed by SIGKILL" in killed.stderr, killed.stdout + killed.stderr
    return megarl(*arguments, "--resume", **named)


def resumed_without_transformer_engine_and_with_it(*arguments, variables, **named):
    for steps, installed in enumerate(({}, NO_TE, {}), start=1):
        done = megarl(*arguments, f"run.steps={steps}", "--resume", variables=variables | installed, **named)
        versions = (Path(named["folder"]) / "run/versions.json").read_text()
        assert not done.returncode and ("transformer-engine" in versions) != bool(installed), done.stdout + done.stderr
    return done


def resumed_with_another_drafter(*arguments, **named):
    first = megarl(*arguments, "run.steps=1", **named)
    assert not first.returncode, first.stdout + first.stderr
    return megarl(
        *arguments, f"{DRAFTER}{write_drafter('dspark_deepseek', named['folder'], True)}", "--resume", **named
    )


def write_drafter(name, folder, is_trained):
    if is_trained:
        tiny_drafters.trained(name).save(folder / "models" / name, len(tiny_drafters.LAYERS))
    else:
        tiny_drafters.write_untrained(name, folder / "models/policy", folder / "models" / name)
    return name


JOBS = {
    "readme": Job("qwen2", 2, f"{AWAKE} data.eval=data/test.jsonl eval.samples_per_prompt=2", says=("sleep=false",)),
    "qwen2": Job("qwen2", 2, ""),
    "fp8 apart": Job(
        "qwen3_moe", 2, f"{NO_DYNAMO} {APART} {FP8}channel {REPLAY} schedule.samples_per_prompt=8", FP8_WEIGHTS
    ),
    "llama": Job("llama", 2, f"{TP} learner.tensor_model_parallel_size=2 learner.offload=all", EXPANDABLE),
    "llama on two nodes": Job("llama", 2, f"{NO_DYNAMO} {TP} rollout.nodes_per_engine=2", launch=on_two_nodes),
    "qwen2 on Ray": Job("qwen2", 2, f"{NO_DYNAMO} rollout.placement=ray rollout.engines=1", launch=on_ray),
    "mistral without IPC": Job(
        "mistral",
        1,
        f"{NO_DYNAMO} learner.offload=optimizer run.profile_steps=[2,2]",
        {"EMULATED_NO_IPC": "export"},
        ("pinned host memory",),
    ),
    "smollm3": Job("smollm3", 1, SHARED),
    "olmo3": Job("olmo3", 2, f"{TP} learner.tensor_model_parallel_size=2"),
    "granite": Job("granite", 1, NO_DYNAMO),
    "granitemoehybrid adapters": Job("granitemoehybrid", 2, f"{NO_DYNAMO} {TP} {LORA}"),
    "phi3 adapters": Job("phi3", 2, f"{NO_DYNAMO} {TP} {LORA}"),
    "qwen3_moe adapters awake": Job("qwen3_moe", 1, f"{NO_DYNAMO} {AWAKE} {FEW} {EXPERT_LORA} {SHARED}"),
    "qwen2 restarted awake": Job(
        "qwen2", 2, f"{NO_DYNAMO} {AWAKE}", {"MEGARL_FAILPOINT": "engine 1.1 generation 3"}, ("starting another",)
    ),
    "qwen3 in flight": Job("qwen3", 1, f"{NO_DYNAMO} {STALE} rollout.weight_update=in_flight"),
    "qwen2 with a hook and state": Job("qwen2", 2, f"{NO_DYNAMO} {CUSTOM}"),
    "qwen2 apart": Job("qwen2", 3, f"{NO_DYNAMO} {APART} {STALE}"),
    "qwen2 adapters": Job("qwen2", 2, f"{APART} {LORA} {MASKED} data.eval=data/test.jsonl eval.temperature=0.0"),
    "qwen2 restarted": Job(
        "qwen2",
        2,
        f"{NO_DYNAMO} learner.offload=all",
        {"MEGARL_FAILPOINT": "engine 1.1 generation 3"},
        ("starting another",),
    ),
    "qwen2 fp8": Job("qwen2 wide", 1, f"{FP8}block rollout.kv_cache_dtype=fp8"),
    "qwen3_moe": Job("qwen3_moe", 2, f"{NO_DYNAMO} {EP} {FP8}tensor {REPLAY} learner.expert_model_parallel_size=2"),
    "qwen3_moe DCP": Job("qwen3_moe one_head all_experts", 2, f"{NO_DYNAMO} {TP} {FEW} {DCP}"),
    "qwen3_moe fp8": Job("qwen3_moe wide_experts", 1, f"{NO_DYNAMO} {FP8}block {REPLAY}"),
    "glm4_moe": Job("glm4_moe", 2, f"{NO_DYNAMO} {TP} {REPLAY} learner.pipeline_model_parallel_size=2"),
    "gpt_oss": Job("gpt_oss wide_heads", 1, f"{NO_DYNAMO} {REPLAY}"),
    "qwen3_moe adapters": Job(
        "qwen3_moe", 2, f"{NO_DYNAMO} {TP} {FEW} {EXPERT_LORA} learner.expert_model_parallel_size=2"
    ),
    "gpt_oss adapters": Job("gpt_oss wide_heads", 2, f"{NO_DYNAMO} {APART} {FEW} {EXPERT_LORA}"),
    "nemotron adapters": Job("nemotron_latent", 1, f"{NO_DYNAMO} {FEW} {EXPERT_LORA} {SHARED}"),
    "gemma4_moe adapters": Job("gemma4_moe", 1, f"{NO_DYNAMO} {FEW} {EXPERT_LORA}", says=OWN_LAYERS),
    "glm4_moe fp8 adapters": Job(
        "glm4_moe",
        2,
        f"{NO_DYNAMO} {EP} {FEW} {FP8}channel {REPLAY} optim.lr=3e-2 learner.lora.targets=[linear_fc1,experts]",
    ),
    "gpt_oss fp8": Job("gpt_oss wide_heads", 1, f"{NO_DYNAMO} {FP8}channel {REPLAY}"),
    "gemma3": Job("gemma3", 2, f"{NO_DYNAMO} {TP} {LORA}", {"EMULATED_NO_IPC": "open"}, ("pinned host memory",)),
    "deepseek_v3": Job("deepseek_v3 published_heads", 1, f"{NO_DYNAMO} {REPLAY}"),
    "moonlight": Job("moonlight published_heads all_experts", 1, NO_DYNAMO),
    "moonlight DCP": Job(
        "moonlight published_heads all_experts", 2, f"{NO_DYNAMO} {TP} {FEW} {DCP} {LONG_PROMPTS}", MLA_PREFILL
    ),
    "qwen3_5_moe": Job("qwen3_5_moe_text few_states", 1, f"{NO_DYNAMO} {REPLAY} {SHARED}"),
    "qwen3_5_moe fp8": Job(
        "qwen3_5_moe_text few_states whole_blocks", 1, f"{NO_DYNAMO} {FEW} {FP8}block {REPLAY} {SHARED} {NOISY}"
    ),
    "qwen3_5 fp8 drafts": Job(
        "qwen3_5 few_states mtp", 1, f"{NO_DYNAMO} {FEW} {FP8}tensor {DRAFTS}", undecided="dt_bias|A_log"
    ),
    "qwen3_5 fp8 adapters": Job("qwen3_5_text few_states", 1, f"{NO_DYNAMO} {FEW} {FP8}channel {LORA} {SHARED}"),
    "qwen4 nvfp4": Job(QWEN4, 1, f"{NO_DYNAMO} {FEW} {SPARSE} {REPLAY} {SHARED} rollout.kv_cache_dtype=nvfp4"),
    "qwen4 adapters": Job(QWEN4, 1, f"{NO_DYNAMO} {FEW} {SPARSE} {REPLAY} {LORA}"),
    "gemma4": Job("gemma4", 2, f"{NO_DYNAMO} {TP} {LORA} learner.tensor_model_parallel_size=2 {FEW}", says=OWN_LAYERS),
    "gemma4_moe fp8": Job("gemma4_moe", 1, f"{NO_DYNAMO} {FP8}channel {REPLAY}", says=OWN_LAYERS),
    "nemotron": Job("nemotron_latent", 1, f"{NO_DYNAMO} {FEW} {REPLAY} {SHARED}"),
    "nemotron fp8": Job("nemotron_moe wide_shared", 1, f"{NO_DYNAMO} {FEW} {FP8}block {REPLAY} {SHARED}"),
    "glm4_moe drafts": Job("glm4_moe mtp", 2, f"{NO_DYNAMO} {DRAFTS} {EP} {REPLAY} rollout.stop=['7','+']"),
    "deepseek_v3 drafts": Job("deepseek_v3 published_heads mtp", 1, f"{NO_DYNAMO} {DRAFTS} {FP8}channel {REPLAY}"),
    "glm4_moe_lite drafts": Job(
        "glm4_moe_lite published_heads all_experts mtp", 2, f"{NO_DYNAMO} {DRAFTS} {APART} {LORA} {MASKED} {FEW}"
    ),
    "glm4_moe drafts in flight": Job(
        "glm4_moe all_experts mtp", 1, f"{DRAFTS} {STALE} rollout.weight_update=in_flight reward.grade_truncated=true"
    ),
    "qwen3_5 drafts": Job("qwen3_5 few_states mtp", 1, f"{NO_DYNAMO} {DRAFTS} {FEW}", undecided="dt_bias|A_log"),
    "qwen3_5_moe drafts": Job(
        "qwen3_5_moe images few_states mtp", 1, f"{NO_DYNAMO} {DRAFTS} {FEW} {IMAGES} {REPLAY} {SHARED}"
    ),
    "qwen2 n-grams": Job("qwen2", 1, f"{NO_DYNAMO} {DRAFTS} {LORA} {MASKED} {FEW}"),
    "qwen3 n-grams DCP": Job("qwen3 one_head", 2, f"{NO_DYNAMO} {DRAFTS} {TP} {FEW} {DCP}"),
    "glm4_moe drafts DCP": Job("glm4_moe one_head all_experts mtp", 2, f"{NO_DYNAMO} {DRAFTS} {TP} {FEW} {DCP}"),
    # A prompt of five tokens takes the decode path, where its first token finds the second worker's shard empty.
    "deepseek_v3 drafts DCP": Job(
        "deepseek_v3 published_heads all_experts mtp", 2, f"{NO_DYNAMO} {DRAFTS} {TP} {FEW} {DCP} {FP8}channel"
    ),
    "qwen2 carried over": Job("qwen2", 1, f"{NO_DYNAMO} {CARRIED} learner.offload=all", launch=killed_and_resumed),
    "qwen2 carried over with n-grams": Job("qwen2", 1, f"{NO_DYNAMO} {CARRIED} {DRAFTS}"),
    "eagle3 then dspark, carried over": Job(
        "built-in", 1, f"{NO_DYNAMO} {CARRIED} {FEW} {DRAFTER}eagle3_deepseek", launch=resumed_with_another_drafter
    ),
    "dspark episodes": Job(
        "built-in", 1, f"{DRAFTER}dspark_deepseek environment.name=user_code:two_turns reward.grade_truncated=true"
    ),
    "dflash adapters in flight": Job(
        "built-in", 1, f"{NO_DYNAMO} {STALE} rollout.weight_update=in_flight {FEW} {LORA} {DRAFTER}dflash_deepseek"
    ),
    "qwen3_5 dflash": Job(
        "qwen3_5 few_states", 1, f"{NO_DYNAMO} {FEW} {DRAFTER}dflash_zlab", undecided="dt_bias|A_log"
    ),
    "qwen2 on sm86": Job("qwen2", 1, f"{NO_DYNAMO} learner.share_prompts=true learner.offload=optimizer", AMPERE),
    "gemma3 on sm86": Job("gemma3_text", 1, f"{NO_DYNAMO} {FEW} learner.optimizer_cpu_offload=true", AMPERE),
    "moonlight on sm86": Job("moonlight published_heads all_experts", 1, f"{NO_DYNAMO} {FEW} {LONG_PROMPTS}", AMPERE),
    "qwen3_moe adapters on sm86": Job("qwen3_moe", 1, f"{NO_DYNAMO} {FEW} {EXPERT_LORA}", AMPERE),
    "qwen2 with and without TE": Job(
        "qwen2",
        1,
        f"{NO_DYNAMO} {FEW} run.steps=3",
        says=("packages have changed",),
        launch=resumed_without_transformer_engine_and_with_it,
    ),
    "idefics3 images": Job("llama images", 1, f"{NO_DYNAMO} {IMAGES} learner.share_prompts=true"),
    "qwen3_vl images": Job("qwen3 images", 2, f"{NO_DYNAMO} {IMAGES} {TP} learner.context_parallel_size=2"),
}
# One job of each kind of weights compares its engines' tensors with those of a model that is loaded from disk. Not
# gpt-oss in FP8: vLLM's loader copies its experts without the hook that would quantize them.
COMPARED = ["readme", "fp8 apart", "llama", "llama on two nodes", "mistral without IPC", "qwen2 adapters"]
COMPARED += ["moonlight", "nemotron", "gemma4_moe adapters", "glm4_moe drafts", "qwen3_5_moe drafts", "qwen2 restarted"]
COMPARED += ["qwen2 fp8", "qwen3_5_moe fp8", "nemotron fp8"]
COMPARED += [name for name in JOBS if "sm86" in name]
JOBS |= {name: JOBS[name]._replace(variables=JOBS[name].variables | FROM_DISK) for name in COMPARED}
# Those that CI runs. Users of GPUs get the current stack.
QUICK = ("readme",) if emulated_gpu.HAS_CPU_WHEEL else ("readme", "fp8 apart")


def faults_of(job, folder, cache, **variables):
    """Run a job in a new folder, and yield a line for each thing that is wrong with it."""
    inputs.write_inputs(folder, {"+policy": tuple(job.model.split())}, cache)
    for name in re.findall(rf"{DRAFTER}(\w+)", job.settings):
        write_drafter(name, folder, job.model == "built-in")
    (folder / "node").mkdir()
    variables = emulated_gpu.node(job.gpus, folder / "node") | job.variables | variables
    variables["PYTHONPATH"] += f"{os.pathsep}{TORCHVISION}" * (IMAGES in job.settings)
    arguments = f"{BASE} {job.settings}".split()
    if not re.search(r"rollout\.(sleep|placement)=|weight_update=in_flight", job.settings):
        arguments.append("rollout.sleep=true")  # a tiny model's engines would stay awake
    if not emulated_gpu.HAS_CPU_WHEEL:  # the jobs' seeds give a finished response in each step only with 0.32's sampler
        arguments.append("reward.grade_truncated=true")
    done = job.launch("train", "base.yaml", "run", *arguments, folder=folder, variables=variables, seconds=900)
    said, logs = done.stdout + done.stderr, [file.read_text() for file in sorted(folder.glob("run/logs/rollout_?.log"))]
    if done.returncode:
        yield f"status {done.returncode}: {said[-3000:]}\n{''.join(log[-3000:] for log in logs)}"
        return
    if left_running := _writers_of(folder / "run/logs"):
        yield f"processes have outlived the run, and would keep their GPUs: {left_running}"
    if " on cuda" not in said or not logs or not all("[model_runner.py:" in log for log in logs):
        yield f"ranks or engines were not on GPUs: {said}"
    if not all("Graph capturing finished" in log for log in logs):
        yield "an engine has captured no CUDA graph"
    if "gradient check: " not in said:
        yield "the gradient wasn't checked"
    comparisons = [file.read_text() for file in folder.glob(f"node/{loaded_from_disk.RESULTS}*")]
    if FROM_DISK.items() <= variables.items() and not comparisons:
        yield "no engine was compared with one that has loaded its weights from disk"
    yield from filter(None, comparisons)
    yield from (f"it doesn't say {expected!r}" for expected in job.says if expected not in said)
    for line in said.splitlines():
        if re.search(UNHEALTHY, line) and not any(expected in line for expected in job.says):
            yield f"{said[said.index(line) :][:3000]}\n{''.join(log[-3000:] for log in logs)}"
    if not all(row["optim/grad_norm"] > 0 for row in rows_of(folder / "run/metrics.jsonl") if row["step"]):
        yield "a step has no gradient"
    first, *_, last = (row for row in rows_of(folder / "run/metrics.jsonl") if row["step"])
    rounding = first["mismatch/mean"] if FP8 in job.settings else 0  # while the adapters are zero
    # The root of the KL is about the change of the log-probs.
    if LORA in job.settings and not last["mismatch/mean"] - rounding < 0.2 * last["policy/kl_k3"] ** 0.5:
        yield f"the engines don't serve the adapters: {last}"
    least = 1.2 if re.search("mtp|built-in", job.model) else 1
    if (DRAFTS in job.settings or DRAFTER in job.settings) and not last.get("engines/acceptance_length", 0) >= least:
        yield f"too few drafts were accepted: {last}"
    samples = (row for file in folder.glob("run/samples/step_*.jsonl") for row in rows_of(file))
    if CARRIED in job.settings and not any(len({*row["weight_versions"]}) > 1 for row in samples):
        yield "no response was carried over in its middle"
    if FP8_WEIGHTS.keys() <= variables.keys():
        yield from wrongly_scaled(sorted(folder.glob("node/fp8*.pt")), folder / "models/policy")
    with contextlib.chdir(folder):
        # Generated configs compare every step. Here only jobs whose responses get new weights, or layers, need that.
        needs_all_steps = (
            "weight_update" in job.settings or job.launch is resumed_without_transformer_engine_and_with_it
        )
        report = oracle.replay(folder / "run", last=math.inf if needs_all_steps else 1)
    yield from report.differences
    yield from (line for line in report.unchecked if not re.search(job.undecided, line))


def _writers_of(logs):
    """Return pid -> log for the processes whose output goes to this folder, and that don't end within 30 seconds."""
    writers = {}
    for process in psutil.process_iter():
        with contextlib.suppress(OSError):
            if (log := Path(f"/proc/{process.pid}/fd/1").readlink()).parent == logs.resolve():
                writers[process] = log
    _, alive = psutil.wait_procs(writers, 30)
    return {process.pid: writers[process].name for process in alive}


def wrongly_scaled(files, model):
    """Yield a line for each FP8 weight of an engine that is larger or smaller than the model's rows that it resembles.

    Rounding has no bias, and a step changes a weight by far less than the limit. Log-probs would hide one matrix's.
    """
    weights = [weight.float() for weight in load_file(model / "model.safetensors").values() if weight.dim() == 2]
    if not files:
        yield "no GEMM had FP8 weights"
    for served in map(torch.load, files):
        rows = torch.cat([weight for weight in weights if weight.size(1) == served.size(1)])
        nearest = rows[(served @ torch.nn.functional.normalize(rows).T).argmax(1)]
        if not abs((scale := float((served * nearest).sum() / nearest.square().sum())) - 1) < 0.02:
            yield f"an FP8 weight of {list(served.shape)} is {scale:.3f} times the model's"
