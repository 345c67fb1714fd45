"""The loss, advantages, KL and vLLM importance sampling of TRL's GRPOTrainer, as a recipe."""

from megarl.commands.migration.draft import Draft
from megarl.commands.migration.releases import Release
from megarl.commands.migration.trl_keys import CISPO_CAP, KL_RATIO

LOSSES = {  # -> clip, aggregation
    "dapo": ("ppo", "token_mean"),
    "grpo": ("ppo", "seq_mean_token_mean"),
    "bnpo": ("ppo", "token_mean"),
    "dr_grpo": ("ppo", "seq_mean_token_sum_norm"),
    "cispo": ("cispo", "token_mean"),
    "sapo": ("sapo", "seq_mean_token_mean"),
}
SCALES = {"group": "group_std", True: "group_std", "batch": "batch_std", "none": "none", False: "none"}
MISMATCHES = {
    "sequence_mask": "seq_tis",
    "sequence_truncate": "seq_tis",
    "token_mask": "token_icepop",
    "token_truncate": "token_tis",
}
MODE, LOW, HIGH, CAP = (f"vllm_importance_sampling_{key}" for key in ("mode", "clip_min", "clip_max", "cap"))
SCALE_EPS = 1e-4
CISPO_EPSILON_HIGH = 5.0


def translate_recipe(draft: Draft, release: Release) -> None:
    source = draft.source
    draft.set("recipe.name", "grpo")
    draft.set("recipe.scale", scale := source.choice("scale_rewards", SCALES), "scale_rewards")
    if scale != "none":
        draft.set("recipe.scale_eps", SCALE_EPS, why="TRL's")
    if scale == "batch_std":
        draft.differences.append(
            "batch_std is the standard deviation of the advantages; TRL takes that of the rewards."
        )
    _objective(draft, release)
    if draft.copy("recipe.kl_coef", "beta", float):
        is_weighted = source.get("use_bias_correction_kl", bool)
        draft.set("recipe.kl_estimator", "k3_ratio" if is_weighted else "k3", "use_bias_correction_kl")
        if is_weighted and "recipe.ratio" in draft.values and release.precedes(KL_RATIO):
            draft.differences.append("The KL is weighted by each token's ratio; TRL takes the sequence's.")
    if source.get("mask_truncated_completions", bool):
        draft.set("recipe.overlong", "mask", "mask_truncated_completions")
        if draft.values["recipe.aggregation"] != "token_mean":
            draft.differences.append("Truncated responses leave the loss's denominator; TRL counts them.")
    if source.get("top_entropy_quantile", float) != 1:
        draft.copy("recipe.entropy_share", "top_entropy_quantile", float)
        draft.differences.append("The entropy quantile is that of a whole step, not of each micro-batch.")
    if source.get("entropy_coef", float):
        draft.copy("recipe.entropy_coef", "entropy_coef", float)
        draft.differences.append("The entropy bonus is aggregated like the loss, not per micro-batch.")
    if source.optional("off_policy_mask_threshold", float) is not None:
        draft.copy("recipe.off_policy_limit", "off_policy_mask_threshold", float)
    if source.get("use_vllm", bool) and source.get("vllm_importance_sampling_correction", bool):
        _correction(draft)
    else:
        draft.set("recipe.mismatch", "none", "use_vllm", "vllm_importance_sampling_correction")


def _objective(draft: Draft, release: Release) -> None:
    source, level = draft.source, "importance_sampling_level"
    clip, aggregation = source.choice("loss_type", LOSSES)
    draft.set("recipe.aggregation", aggregation, "loss_type")
    if source.get("loss_type", str) == "bnpo":
        draft.differences.append("The loss is a mean over the tokens of a mini-batch, not of each micro-batch.")
    elif aggregation == "token_mean" and "schedule.minibatch_prompts" in draft.values:
        draft.differences.append("A mini-batch's loss is divided by its own tokens, not by the mean of the step's.")
    if source.choice(level, {"token": False, "sequence": True}):
        draft.set("recipe.ratio", "sequence_token", level)
        if clip != "ppo":
            source.refuse(level, f"megarl's {clip} takes the ratios of tokens; use token")
    if clip != "ppo":
        draft.set("recipe.clip", clip, "loss_type")
    high = "epsilon" if clip == "sapo" or source.optional("epsilon_high", float) is None else "epsilon_high"
    if clip == "sapo":
        draft.copy("recipe.sapo_tau_positive", "sapo_temperature_pos", float)
        draft.copy("recipe.sapo_tau_negative", "sapo_temperature_neg", float)
    elif clip == "cispo" and high == "epsilon" and not release.precedes(CISPO_CAP):
        draft.set("recipe.clip_high", CISPO_EPSILON_HIGH - 1, "epsilon_high", why="TRL's is the ratio itself")
    elif clip == "cispo":
        if (cap := source.get(high, float)) <= 1:
            source.refuse("epsilon_high", "cispo takes it as the largest ratio; use more than 1")
        draft.set("recipe.clip_high", round(cap - 1, 12), high, why="TRL's is the ratio itself")
    else:
        draft.copy("recipe.clip_low", "epsilon", float)
        bound = 1 + draft.copy("recipe.clip_high", high, float)
        if source.optional("delta", float) is not None and draft.copy("recipe.dual_clip", "delta", float) < bound:
            source.refuse("delta", f"megarl's dual clip is for negative advantages; use at least {bound:g}")


def _correction(draft: Draft) -> None:
    source = draft.source
    draft.set("recipe.mismatch", source.choice(MODE, MISMATCHES), MODE)
    mode, low = source.get(MODE, str), source.optional(LOW, float) or 0.0
    high = draft.copy("recipe.mismatch_high", upper := CAP if source.optional(CAP, float) else HIGH, float)
    if mode == "token_mask":
        draft.set("recipe.mismatch_low", low, LOW)
    elif mode == "sequence_mask":
        draft.set("recipe.rejection", "sequence", MODE)
        draft.set("recipe.rejection_low", low, LOW)
        draft.set("recipe.rejection_high", high, upper)
        draft.differences.append("Rejected responses leave the loss and its denominator; TRL gives them weight 0.")
    elif low:
        source.refuse(LOW, "megarl truncates importance weights only from above; use null")
    if draft.values.get("recipe.kl_estimator") == "k3_ratio":
        draft.differences.append("The mismatch correction also weights the KL.")
