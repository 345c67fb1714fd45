"""The planned time of a step against published runs, and the operations that it counts."""

import json

import pytest
from published_models import MODELS

from megarl.config import load_config
from megarl.models.family import architecture, read_hf_config
from megarl.planner.flops import GPUS
from megarl.planner.memory import budget
from megarl.planner.step_time import RANGE, Lengths, compute_seconds, executed_flop, step_seconds

LLAMA_8B = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32}
SHAPES = {name: shape for name, (_, shape) in MODELS.items()}
SHAPES["llama_8b"] = SHAPES["llama_3_2_3b"] | LLAMA_8B | {"tie_word_embeddings": False}
# On-policy GRPO in bf16 on H100s, from docs/about/performance-summary.md of NVIDIA-NeMo/RL (v0.5): model, GPUs,
# responses a step, their mean and greatest tokens, the engines' TP, the learner's (TP, CP, EP, PP), seconds a step.
PUBLISHED = [
    ("llama_8b", 16, 2048, 1019, 4096, 1, (1, 1, 1, 2), 92.8),
    ("qwen3_32b", 32, 2048, 3251, 4096, 4, (4, 1, 1, 4), 376),
    ("qwen3_30b_a3b", 32, 2048, 3196, 4096, 2, (1, 1, 8, 1), 198),
    ("qwen3_235b_a22b", 128, 512, 5700, 8192, 16, (2, 2, 16, 8), 431),
]
PROMPT = 110  # tokens; the published throughputs imply 100 to 130


def loaded(model, folder, *overrides):
    (folder / "config.json").write_text(json.dumps(SHAPES[model]))
    config = load_config("qwen3_32b", [f"model.path={folder}", *overrides])
    return config, architecture(read_hf_config(folder))


def planned_seconds(folder, model, gpus, responses, mean, longest, engine_size, sizes):
    """The table doesn't give the rest: we assume a reference model, no recomputation, and 70% of a GPU for engines."""
    kinds = ("tensor_model", "context", "expert_model", "pipeline_model")
    config, arch = loaded(
        model,
        folder,
        *(f"learner.{kind}_parallel_size={size}" for kind, size in zip(kinds, sizes, strict=True)),
        *f"learner.world_size={gpus} learner.expert_tensor_parallel_size=1 learner.recompute=none".split(),
        *f"recipe=grpo run.track_kl=true learner.micro_batch_tokens={longest + 1024}".split(),
        *f"schedule.prompts_per_step={responses // 8} schedule.minibatch_prompts=64".split(),
        *f"rollout.max_response_tokens={longest} rollout.gpu_memory_utilization=0.7".split(),
        *f"rollout.tensor_parallel_size={engine_size} rollout.engines={gpus // engine_size}".split(),
    )
    of = budget(config, arch, gpus, gpus, GPUS["h100"].gib)
    return step_seconds(config, arch, of, gpus, GPUS["h100"], Lengths(PROMPT, mean))


@pytest.mark.parametrize("run", PUBLISHED, ids=lambda run: run[0])
def test_a_published_step_lies_in_the_planned_range(run, tmp_path):
    planned = sum(planned_seconds(tmp_path, *run[:-1]).values())
    assert RANGE[0] * planned < run[-1] < RANGE[1] * planned


def test_recomputation_repeats_the_forward_pass_of_what_it_names(tmp_path):
    lengths, flop = Lengths(0, 1000), {}
    for recompute in ("none", "selective", "full"):
        config, arch = loaded("qwen3_32b", tmp_path, f"learner.recompute={recompute}")
        flop[recompute] = executed_flop(config, arch, lengths, update=True).dense
    forward, head = executed_flop(config, arch, lengths, update=False).dense, 2 * 151936 * 5120
    assert flop["none"] == pytest.approx(3 * forward)
    config, arch = loaded("qwen3_32b", tmp_path, "recipe=gspo")  # which computes the logits twice
    assert executed_flop(config, arch, lengths, update=True).dense == pytest.approx(3 * forward + head)
    assert flop["selective"] - flop["none"] == pytest.approx(2 * 64 * 3 * 5120 * 25600, rel=1e-3)
    assert flop["full"] - flop["none"] == pytest.approx(forward - head)


def test_gemma_4_attends_at_the_rate_of_torchs_masked_kernel(tmp_path):
    config, arch = loaded("gemma4_12b", tmp_path)
    flop, gpu = executed_flop(config, arch, Lengths(0, 4096), update=True), GPUS["h100"]
    windowed, whole = 3 * 4 * 40 * 16 * 256 * 1024, 3 * 4 * 8 * 16 * 512 * 2048  # passes, layers, heads, size, keys
    expected = (flop.dense - windowed - whole) / (0.4 * gpu.flops) + (1.8 * windowed + whole) / (0.075 * gpu.flops)
    assert flop.seconds(gpu) == pytest.approx(expected)


def test_generation_counts_further_rounds_and_the_caches_type(tmp_path):
    def seconds(*overrides):
        config, arch = loaded("qwen3_32b", tmp_path, *overrides)
        return compute_seconds(config, arch, budget(config, arch, 32, 32, 79), 32, GPUS["h100"])["generation"]

    once = seconds("recipe=grpo")
    assert seconds("recipe=dapo", "recipe.backfill_rounds=3") == pytest.approx((1 + 0.4 + 0.16) * once)
    assert seconds("recipe=grpo", "recipe.mismatch=token_tis", "rollout.kv_cache_dtype=fp8") < 0.8 * once
