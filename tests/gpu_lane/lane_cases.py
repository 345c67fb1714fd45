"""The cases of the emulated-GPU lane, and their tolerances."""

from dataclasses import dataclass
from typing import NamedTuple

import yaml
from model_families import DISTINCT

from megarl.config import Config, parse_config
from megarl.config.overrides import apply_overrides


class Tolerance(NamedTuple):
    """Limits of errors against the CPU's float32, relative to the norm of the reference."""

    logprobs: float
    matrix: float  # each matrix's gradient
    scale: float  # its component along the reference, in which rounding errors cancel
    vector: float  # the gradient of each norm, bias or router: few sums over all tokens, whose terms cancel


# bf16 keeps 8 bits, and its errors grow to about 2% over these layers. MoE models follow the reference's routes, so
# they get no more room than dense ones. Nor does FP8, as long as its casts don't round.
BF16 = Tolerance(0.004, 0.07, 0.025, 0.07)
OF_TRANSFORMERS = 1.5  # when they do, errors may be this many times those of transformers under the same rounding
# Likewise these errors of these models in bf16, where transformers itself nearly reaches BF16.
AS_TRANSFORMERS = {"gemma4_moe": "logprobs", "nemotron_latent": "vector"}
SHORT = {
    "tp": "tensor_model_parallel_size",
    "pp": "pipeline_model_parallel_size",
    "vpp": "virtual_pipeline_model_parallel_size",
    "cp": "context_parallel_size",
    "ep": "expert_model_parallel_size",
    "etp": "expert_tensor_parallel_size",
}
WORDS = {
    "tensorwise": ["model.precision=fp8"],
    "blockwise": ["model.precision=fp8", "learner.fp8_recipe=blockwise"],
    "critic": ["recipe=ppo"],
    "gspo": ["recipe=gspo"],  # a loss of whole sequences, whose head computes the logits twice
    "per_rank": ["run.checkpoint_format=dp_reshardable"],
    "lora": ["learner.lora.rank=4"],
    "expert_lora": ["learner.lora.rank=4", "learner.lora.targets=[linear_qkv,experts]", "learner.lora.expert_rank=3"],
    "overlap": [f"learner.overlap_{x}=true" for x in ("grad_reduce", "param_gather")]
    + ["learner.megatron_ddp.bucket_size=30000"],
    "bf16_moments": [f"learner.megatron_optimizer.{name}_dtype=bf16" for name in ("exp_avg", "exp_avg_sq")],
    "unfused": [
        f"learner.megatron.{name}=false"
        for name in ("bias_activation_fusion", "gradient_accumulation_fusion", "moe_permute_fusion", "moe_grouped_gemm")
    ],
    "balance": ["learner.router_aux_loss=1.0", "learner.micro_batch_tokens=4096"],  # defined per micro-batch: one
    "branches": ["run.seed=1", "learner.share_prompts=auto"],  # the batch is of episodes, generated with this seed
    "calls": [],  # a prefix tree takes many calls of the attention kernel, and hands recurrent states over
    "wrong_mask": [],  # on the last rank, the attention kernel aligns every causal mask to the top left
    "no_kernel": [],  # cuDNN has no bottom-right mask
    "deepep": ["learner.megatron.moe_token_dispatcher_type=flex"],  # with a stand-in for its interface
    "triton": [],  # megarl's kernels run in Triton's interpreter
    "self_check": [],  # only the checks that a run makes at its start, as in self_checks.py
}
# Model, ranks, then WORDS and keys of the learner. Between them these cover every family and every option once.
QUICK = [
    "qwen2 1 triton",
    "llama 2 tp=2 blockwise critic",
    "qwen3 2 cp=2 recompute=full precision_aware_optimizer=true",
    "mistral 2 overlap offload=optimizer per_rank",
    "qwen3_moe 2 tp=2 ep=2 etp=1 blockwise recompute=full",
    "glm4_moe 2 pp=2 lora share_prompts=true",
    "deepseek_v3 2 tp=2 share_prompts=true",
    "gpt_oss 2 tp=2 replay_routes=true",
    "gemma3_text 1 optimizer_cpu_offload=true share_prompts=true",
    "qwen2 1 tensorwise",
    "qwen3_5_moe_text 1",
]
IN_TURNS = [  # each in bf16 and in one FP8 recipe
    "qwen3 2 tp=2 sequence_parallel=false",
    "deep 3 pp=3 vpp=2 per_rank",
    "qwen3 2 pp=2 critic",
    "qwen2 4 tp=2 cp=2",
    "qwen3_moe 2 cp=2 unfused",
    "qwen3 2 overlap share_prompts=true",
    "qwen2 2 tp=2 lora recompute=full",
]
LAYOUTS = [  # each in bf16 and in both
    "llama 1",
    "mistral 1 recompute=selective",
    "qwen2 2 tp=2 recompute=full",
    "qwen3_moe 2 ep=2 replay_routes=true per_rank",
    "glm4_moe 2 tp=2 recompute=selective",
    "qwen3_5_text 2 cp=2 recompute=full",
    "deepseek_v3 2 tp=2 ep=2 etp=1 recompute=selective",
    "gemma3_text 2 tp=2 recompute=full",
    "gpt_oss 2 tp=2 ep=2 etp=1 recompute=selective",
]
BF16_ONLY = [
    "qwen3 2 tp=2 packing=false",
    "qwen2 1 offload=none attention_backend=fused megatron.apply_rope_fusion=false",
    "qwen2 2 tp=2 share_prompts=true recompute=full",
    "qwen3 2 tp=2 overlap gspo",
    "qwen3 3 overlap",  # buckets are padded
    "llama 4 pp=2 overlap",
    "qwen2 2 critic precision_aware_optimizer=true bf16_moments per_rank",
    "qwen3_moe 2 critic optimizer_cpu_offload=true per_rank",
    "qwen2 2 lora overlap per_rank",
    "qwen3_moe 4 tp=2 ep=2",
    "qwen3_moe 4 tp=2 ep=2 etp=1 overlap per_rank",
    "qwen3_moe 2 tp=2 balance recompute=selective",
    "glm4_moe 2 cp=2 balance recompute=full",
    "glm4_moe 4 pp=4",
    "qwen3_5_text 2 tp=2 sequence_parallel=false packing=false",
    "qwen3_5_text 2 tp=2 lora per_rank",
    "qwen3_5_moe_text 2 tp=2 overlap",
    "qwen3_5_moe_text 2 pp=2 precision_aware_optimizer=true",
    "qwen3_5_moe_text 2 ep=2 optimizer_cpu_offload=true per_rank",
    "deepseek_v3 2 pp=2",
    "qwen3_moe 2 ep=2 expert_lora overlap per_rank",
    "gpt_oss 2 tp=2 expert_lora recompute=selective",
    "glm4_moe 2 pp=2 expert_lora unfused recompute=full",
    "deepseek_v3 2 ep=2 deepep recompute=full replay_routes=true",
    "qwen3_moe 2 tp=2 deepep",
    "deepseek_v3 2 cp=2 critic",
    "moonlight 2 ep=2 overlap per_rank",
    "moonlight 2 tp=2 lora recompute=full",
    "glm4_moe_lite 2 tp=2",
    "glm4_moe 4 pp=2 ep=2 overlap",
    "gpt_oss 2 tp=2 lora share_prompts=true",
    "gpt_oss 2 tp=2 unfused per_rank",
    "all_experts 2 tp=2 packing=false",
    "gpt_oss 2 cp=2 ep=2 overlap",  # windows under context parallelism: megarl's own layers
    "gemma3_text 2 pp=2 lora recompute=selective",
    "gemma3_text 2 tp=2 sequence_parallel=false unfused packing=false",
    "gemma3_text 4 tp=2 cp=2",
    "gemma3 2 pp=2",
    "gemma3_text 1 branches share_prompts=true recompute=full",
    "gpt_oss 2 tp=2 branches share_prompts=true",
    "deepseek_v3 1 branches share_prompts=true",
    "qwen3 2 cp=2 branches share_prompts=false",
    "qwen3 2 cp=2 branches calls",
    "qwen3 3 cp=3 branches",  # the heads don't divide
    "qwen3 4 tp=2 cp=2 branches",
    "qwen3 2 pp=2 branches calls",
    "deepseek_v3 2 cp=2 branches calls recompute=full",
    "gpt_oss 1 branches calls",
    "gpt_oss 2 cp=2 branches",  # a tree in megarl's own attention
    "gpt_oss 5 cp=5 branches",  # one rank has no head
    "qwen3 2 cp=2 branches wrong_mask",
    "qwen3 1 branches no_kernel",
    "qwen3 2 tp=2 branches calls attention_backend=varlen optimizer_cpu_offload=true",
    "gemma3_text 1 branches attention_backend=varlen recompute=full",
    "gemma3_text 1 packing=false attention_backend=varlen",
    "gemma3_text 1 branches attention_backend=masked",
    "deepseek_v3 1 branches attention_backend=varlen",
    "qwen3_5_text 2 cp=2 branches calls",
    "qwen3_5_moe_text 1 branches calls attention_backend=varlen recompute=full",
    "nemotron_h 2 tp=2 branches calls",
    "nemotron_latent 2 cp=2 branches calls attention_backend=varlen",
]
FP8 = ("tensorwise", "blockwise")
FULL = [f"{layout} {recipe}".strip() for layout in LAYOUTS for recipe in ("", *FP8)] + BF16_ONLY
FULL += [f"{layout} {recipe}".strip() for turn, layout in enumerate(IN_TURNS) for recipe in ("", FP8[turn % 2])]
FULL += ["deepseek_v3 1 blockwise", "moonlight 1 tensorwise", "moonlight 1 blockwise"]
FULL += ["qwen3_moe 2 tp=2 blockwise share_prompts=true calls", "qwen3 2 cp=2 tensorwise share_prompts=true"]
FULL += ["qwen3_moe 1 expert_lora tensorwise"]
FULL += ["gemma4_moe 2 ep=2", "gemma4_e 2 tp=2", "many_heads 2 tp=2 ep=2 etp=1 blockwise"]
FULL += ["smollm3 2 cp=2 share_prompts=true", "olmo3 2 tp=2 blockwise"]
FULL += ["granite 2 pp=2 recompute=full", "olmo3 2 tp=2 lora share_prompts=true", "phi3 2 tp=2 share_prompts=true"]
FULL += ["nemotron_h 1", "nemotron_latent 1"]  # their other cases have prefix trees
FULL += [f"{family} 1" for family in DISTINCT if family not in {case.split()[0] for case in QUICK + FULL}]


@dataclass(frozen=True)
class Case:
    text: str

    @property
    def model(self) -> str:
        return self.text.split()[0]

    @property
    def ranks(self) -> int:
        return int(self.text.split()[1])

    @property
    def words(self) -> list[str]:
        return self.text.split()[2:]

    @property
    def fp8(self) -> str | None:
        """Its learner.fp8_recipe."""
        return next((word for word in self.words if word in ("tensorwise", "blockwise")), None)

    @property
    def roundings(self) -> list[str]:
        """Those under which its tolerances come from transformers' errors."""
        return ["bf16"] * (self.model in AS_TRANSFORMERS) + [self.fp8] * bool(self.fp8)

    @property
    def model_and_batch(self) -> Case:
        """All that transformers' errors depend on."""
        return Case(f"{self.model} 1" + " branches" * ("branches" in self.words))

    @property
    def reference(self) -> Case:
        """The same training on one rank."""
        kept = (word for word in self.words if word in ("critic", "gspo", "lora", "expert_lora", "balance", "branches"))
        return Case(" ".join([self.model, "1", *kept]))

    def config(self, folder: str, precision: str = "bf16") -> Config:
        values = yaml.safe_load(BASE) | {"model": {"path": f"{folder}/{self.model}", "precision": precision}}
        overrides = []
        for word in self.words:
            key, _, value = word.partition("=")
            overrides += WORDS[word] if word in WORDS else [f"learner.{SHORT.get(key, key)}={value}"]
        apply_overrides(values, overrides)
        return parse_config(values)


# With eps=1 Adam's first step is smooth in the gradient, and at these rates it is far above the rounding of bf16.
BASE = """
run: {track_kl: true, checkpoint_format: fully_reshardable}
data: {train: arithmetic, max_prompt_tokens: 20}
rollout: {max_response_tokens: 40}
recipe: reinforce
optim: {lr: 0.5, eps: 1.0, weight_decay: 0.01, grad_clip: 0.5}
critic: {lr: 0.5}
schedule: {minibatch_prompts: 8}
learner: {micro_batch_tokens: 256, offload: all, share_prompts: false}
"""
