"""Which library moves tokens to their experts: NCCL's all-to-all, or one behind Megatron's flex dispatcher."""

from megarl.config.learner import LearnerConfig


def flex_backend(learner: LearnerConfig) -> str | None:
    """Return the backend of the flex dispatcher that learner.megatron chooses, such as deepep; None without it."""
    if learner.megatron.get("moe_token_dispatcher_type") != "flex":
        return None
    return str(learner.megatron.get("moe_flex_dispatcher_backend", "deepep"))


def flex_obstacle(learner: LearnerConfig, precision: str) -> str | None:
    """Return one line if DeepEP can't serve this layout or precision; its kernels would fail an assertion."""
    if flex_backend(learner) != "deepep":
        return None
    key, ranks = "learner.megatron.moe_token_dispatcher_type=flex", learner.expert_model_parallel_size
    if precision == "fp32":
        return f"{key}: DeepEP combines tokens only in bf16; remove it, or use model.precision=bf16"
    if (ranks := ranks * learner.expert_tp_size) not in (2, 4) and ranks % 8:
        return (
            f"{key}: DeepEP connects 2, 4 or a multiple of 8 ranks, but learner.expert_model_parallel_size x "
            f"expert_tensor_parallel_size = {ranks}; change them, or remove it"
        )
    return None
