"""The fields of the built-in recipes, and the variants in which the paper's recipes were published."""

from typing import Any

_PPO: dict[str, Any] = {"ratio": "token", "clip": "ppo"}
_PM1: dict[str, Any] = {"wrong_reward": -1.0}
_GRPO: dict[str, Any] = {"baseline": "mean", "scale": "group_std"}
_DISTILLATION: dict[str, Any] = {"reward_coef": 0.0, "kl_coef": 1.0, "kl_in": "advantage", "aggregation": "token_mean"}

DEFINITIONS: tuple[dict[str, Any], ...] = (
    dict(name="raft", sample_filter="positive"),
    dict(name="raft_pp", sample_filter="positive", **_PPO),
    dict(name="raft_pp_no_clip", sample_filter="positive", ratio="token"),
    dict(name="raft_pp_clip_higher", sample_filter="positive", **_PPO, clip_high=0.28),
    dict(name="reinforce", **_PM1, **_PPO),
    dict(name="reinforce_mean_zero", **_PM1, **_PPO, baseline="mean"),
    dict(name="reinforce_drop_all_correct", **_PM1, **_PPO, group_filter="all_correct"),
    dict(name="reinforce_drop_all_wrong", **_PM1, **_PPO, group_filter="all_wrong"),
    dict(name="reinforce_rej", **_PM1, **_PPO, group_filter="both"),
    dict(name="reinforce_rej_std", **_PM1, **_PPO, group_filter="both", scale="group_std"),
    dict(name="grpo", **_GRPO, **_PPO),
    dict(name="ppo", baseline="critic", **_PPO),
    dict(name="iterative_dpo", objective="dpo"),
    dict(name="dr_grpo", baseline="mean", **_PPO, aggregation="seq_mean_token_sum_norm"),
    dict(
        name="dapo",
        **_PM1,
        **_GRPO,
        **_PPO,
        clip_high=0.28,
        group_filter="both",
        backfill="resample",
        overlong="soft",
        aggregation="token_mean",
    ),
    dict(name="rloo", baseline="leave_one_out", aggregation="seq_mean_token_sum"),
    dict(name="opo", baseline="length_mean", aggregation="seq_mean_token_sum"),
    dict(name="remax", baseline="greedy", aggregation="seq_mean_token_sum"),
    dict(name="reinforce_plus_plus", baseline="batch_token_mean", scale="batch_token_std"),
    dict(name="gspo", **_GRPO, ratio="sequence", clip="ppo"),
    dict(name="cispo", **_GRPO, ratio="token", clip="cispo", aggregation="token_mean"),
    dict(
        name="scale_rl",
        retire_at=0.9,
        group_filter="both",
        baseline="mean",
        scale="batch_std",
        ratio="token",
        old_policy="rollout",
        clip="cispo",
        clip_high=4.0,
        aggregation="prompt_mean_token_mean",
    ),
    dict(name="maxrl", baseline="mean", scale="group_mean", aggregation="seq_mean_token_sum"),
    dict(name="gmpo", **_GRPO, ratio="sequence", clip="token_log"),
    dict(name="sapo", **_GRPO, ratio="token", clip="sapo"),
    dict(
        name="dppo",
        baseline="mean",
        ratio="token",
        old_policy="rollout",
        clip="dppo_tv",
        aggregation="seq_mean_token_sum",
    ),
    dict(
        name="kimi_k2",
        baseline="mean",
        proximal="squared_log_ratio",
        aggregation="seq_mean_token_sum",
    ),
    dict(name="on_policy_distillation", **_DISTILLATION),
    dict(name="opsd", **_DISTILLATION, teacher_prompt="opsd"),
    dict(
        name="sdpo",
        **_DISTILLATION,
        teacher_prompt="sdpo",
        ratio="token",
        clip="cispo",
        clip_high=1.0,
        mismatch="token_tis",
    ),
    dict(
        name="reinforce_ada",
        backfill="adaptive",
        samples_per_round=8,
        baseline="pool_mean",
        **_PPO,
        clip_high=0.28,
    ),
)

# Where the paper's released scripts differ from its text: by the defaults of their code, in all recipes, ...
VARIANTS: dict[str, dict[str, Any]] = {
    "paper": {},
    "minimal_rl": {
        "aggregation": "token_mean",
        "dropped": "zero",
        "entropy_coef": 0.001,
        "dual_clip": 3.0,
    },
}
# ... and by what the scripts of some recipes set in addition.
VARIANTS_OF_RECIPES: dict[str, dict[str, dict[str, Any]]] = {
    "minimal_rl": dict.fromkeys(("raft", "raft_pp", "grpo", "reinforce_rej"), {"kl_coef": 0.001}),
}


def variant_fields(variant: str, base: str) -> dict[str, Any]:
    """Return the fields that a variant changes in a recipe based on `base`, which is a shipped recipe or none."""
    return VARIANTS[variant] | VARIANTS_OF_RECIPES.get(variant, {}).get(base, {})
