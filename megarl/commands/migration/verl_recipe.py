"""verl's advantage estimator, policy loss, KL, rollout correction and group filter, as a recipe."""

from typing import Any

from megarl.commands.migration.draft import Draft
from megarl.commands.migration.releases import Release
from megarl.commands.migration.verl_keys import ACTOR, CORRECTION, ROLLOUT
from megarl.commands.migration.verl_releases import FORK_ESTIMATORS, FORK_LOSS, GSPO_AGGREGATION, SUM_NORM, is_fork

ESTIMATOR, LOSS, AGGREGATION = "algorithm.adv_estimator", f"{ACTOR}.policy_loss.loss_mode", f"{ACTOR}.loss_agg_mode"
BASELINES = {
    "grpo": "mean",
    "grpo_vectorized": "mean",
    "gae": "critic",
    "rloo": "leave_one_out",
    "rloo_vectorized": "leave_one_out",
    "opo": "length_mean",
    "reinforce_plus_plus": "batch_token_mean",
}
LOSSES = {  # -> ratio, clip
    "vanilla": ("token", "ppo"),
    "gspo": ("sequence_token", "ppo"),
    "cispo": ("token", "cispo"),
    "sapo": ("token", "sapo"),
    "geo_mean": ("sequence", "token_log"),
    "dppo_tv": ("token", "dppo_tv"),
    "dppo_kl": ("token", "dppo_kl"),
}
AGGREGATIONS = {
    name: name.replace("-", "_")
    for name in ("token-mean", "seq-mean-token-mean", "seq-mean-token-sum", "seq-mean-token-sum-norm")
}
# A + gives an estimator the gradient of k2, which megarl's k1 always has. So verl's plain k1 has no equivalent.
KL_ESTIMATORS = {"low_var_kl": "k3", "k3": "k3", "mse": "k2", "k2": "k2", "kl+": "k1", "k1+": "k1"}
KL_ESTIMATORS |= dict.fromkeys(("low_var_kl+", "k3+"), "k2")
WHITENING_EPS = 1e-8  # verl adds it to the variance
REFILL_ROUNDS = 10


def translate_recipe(draft: Draft, release: Release) -> None:
    baseline = _advantages(draft)
    clip = _objective(draft)
    _kl(draft, baseline)
    if entropy := draft.source.get(f"{ACTOR}.entropy_coeff", float):
        draft.set("recipe.entropy_coef", entropy, f"{ACTOR}.entropy_coeff")
    _aggregation(draft, release, clip)
    _correction(draft)
    if draft.source.get("algorithm.filter_groups.enable", bool):
        _group_filter(draft)


def _advantages(draft: Draft) -> str:
    source = draft.source
    baseline = source.choice(ESTIMATOR, BASELINES | dict.fromkeys(FORK_ESTIMATORS, "none"))
    if baseline == "none":
        _without_baseline(draft)
        return baseline
    draft.set("recipe.name", "ppo" if baseline == "critic" else "grpo", ESTIMATOR)
    if baseline == "critic":
        draft.copy("recipe.gamma", "algorithm.gamma", float)
        draft.copy("recipe.gae_lambda", "algorithm.lam", float)
        draft.copy("recipe.value_clip", "critic.cliprange_value", float)
    elif baseline == "mean":
        key = "algorithm.norm_adv_by_std_in_grpo"
        draft.set("recipe.scale", "group_std" if source.get(key, bool) else "none", key)
    else:
        draft.set("recipe.baseline", baseline, ESTIMATOR)
        draft.set("recipe.scale", "batch_token_std" if baseline == "batch_token_mean" else "none", ESTIMATOR)
    if baseline in ("critic", "batch_token_mean"):
        draft.set("recipe.scale_eps", WHITENING_EPS, why="of verl's whitening")
    if baseline == "batch_token_mean" and source.get("algorithm.gamma", float) != 1:
        source.refuse("algorithm.gamma", "megarl discounts only with a critic; use 1")
    return baseline


def _without_baseline(draft: Draft) -> None:
    """Minimal-RL's estimators: the score is the advantage, and what they filter out stays in the batch with 0."""
    source, is_binary = draft.source, ":" not in draft.values["reward.name"]
    draft.set("recipe.dropped", "zero", ESTIMATOR)
    if source.get(ESTIMATOR, str) == "raft":
        draft.set("recipe.name", "raft" if source.get(FORK_LOSS, str) == "vanilla" else "raft_pp", ESTIMATOR, FORK_LOSS)
        if not is_binary:
            draft.set("reward.correct_at", 1e-9, why="RAFT keeps every positive score")
        return
    draft.set("recipe.name", "reinforce_rej", ESTIMATOR)
    if is_binary:
        draft.differences.append(
            "A wrong response gets -1, as in the paper. The released code gives it 0 (recipe.wrong_reward=0)."
        )
    else:
        draft.set("recipe.wrong_reward", 0.0, why="your function's scores are the advantages")
        draft.set("recipe.group_filter", "zero_variance", ESTIMATOR)


def _objective(draft: Draft) -> str:
    source = draft.source
    if is_fork(source) and source.choice(FORK_LOSS, {"plusplus": False, "vanilla": True}):
        draft.set("recipe.ratio", "none", FORK_LOSS)
        draft.set("recipe.clip", "none", FORK_LOSS)
        return "none"
    ratio, clip = source.choice(LOSS, LOSSES)
    if (ratio, clip) != LOSSES["vanilla"]:
        draft.set("recipe.ratio", ratio, LOSS)
        draft.set("recipe.clip", clip, LOSS)
    if clip == "sapo":
        draft.copy("recipe.sapo_tau_positive", f"{ACTOR}.tau_pos", float)
        draft.copy("recipe.sapo_tau_negative", f"{ACTOR}.tau_neg", float)
        return clip
    for side in ("low", "high"):
        key = f"{ACTOR}.clip_ratio_{side}"
        draft.copy(f"recipe.clip_{side}", f"{ACTOR}.clip_ratio" if source.optional(key, float) is None else key, float)
    cap = f"{ACTOR}.clip_ratio_c"
    if clip.startswith("dppo"):
        draft.copy("recipe.ratio_cap", cap, float)
    elif (ratio, clip) == LOSSES["vanilla"]:
        draft.set("recipe.dual_clip", source.optional(cap, float), cap)
    return clip


def _kl(draft: Draft, baseline: str) -> None:
    source, in_reward = draft.source, "algorithm.use_kl_in_reward"
    if source.get(f"{ACTOR}.use_kl_loss", bool) and draft.copy("recipe.kl_coef", f"{ACTOR}.kl_loss_coef", float):
        estimator = source.choice(f"{ACTOR}.kl_loss_type", KL_ESTIMATORS)
        draft.set("recipe.kl_estimator", estimator, f"{ACTOR}.kl_loss_type")
        if estimator == "k3":
            draft.differences.append("A token whose k3 estimate is above 10 keeps its KL gradient; verl clamps it.")
    if source.get(in_reward, bool) and source.get("algorithm.kl_ctrl.kl_coef", float):
        if baseline != "batch_token_mean" or draft.values.get("recipe.kl_coef"):
            why = "megarl matches this only for reinforce_plus_plus without a KL loss"
            source.refuse(in_reward, f"{why}; use false, and {ACTOR}.use_kl_loss=true", ESTIMATOR)
        source.choice("algorithm.kl_penalty", dict.fromkeys(("kl", "k1")))
        source.choice("algorithm.kl_ctrl.type", {"fixed": None})
        draft.copy("recipe.kl_coef", "algorithm.kl_ctrl.kl_coef", float)
        draft.set("recipe.kl_in", "reward", in_reward)
        draft.differences.append("Without a mismatch correction, the KL in the reward takes the engine's log-probs.")
    elif "recipe.kl_coef" not in draft.values:
        draft.set("recipe.kl_coef", 0.0, f"{ACTOR}.use_kl_loss")


def _aggregation(draft: Draft, release: Release, clip: str) -> None:
    source, scale = draft.source, f"{ACTOR}.loss_scale_factor"
    aggregation = source.choice(AGGREGATION, AGGREGATIONS)
    draft.set("recipe.aggregation", aggregation, AGGREGATION)
    if is_fork(source) and aggregation != "token_mean":
        source.refuse(AGGREGATION, "Minimal-RL applies it to KL and entropy, not to the policy loss; use token-mean")
    elif aggregation != "seq_mean_token_mean" and (
        clip in ("sapo", "token_log") or source.hint(LOSS, str) == "gspo" and release.precedes(GSPO_AGGREGATION)
    ):
        draft.set("recipe.aggregation", "seq_mean_token_mean", LOSS, why="this loss has its own")
        if "recipe.kl_estimator" in draft.values or "recipe.entropy_coef" in draft.values:
            why = "the policy loss would be aggregated in another way than KL and entropy"
            source.refuse(AGGREGATION, f"{why}; use seq-mean-token-mean")
    elif aggregation == "seq_mean_token_sum_norm":
        if release.precedes(SUM_NORM):
            draft.differences.append("The loss is a mean over responses; verl sums over those of a micro-batch.")
        limit, factor = draft.values["rollout.max_response_tokens"], source.optional(scale, float)
        if factor is None:
            draft.differences.append("The loss is divided by the response limit, not by the padded length of a batch.")
        elif factor != limit:
            source.refuse(scale, f"megarl divides by the response limit; use {limit}", "data.max_response_length")


def _correction(draft: Draft) -> None:
    source = draft.source
    weights, rejection, bypass = (f"{CORRECTION}.{key}" for key in ("rollout_is", "rollout_rs", "bypass_mode"))
    if source.get(bypass, bool):
        draft.set("recipe.old_policy", "rollout", bypass)
        if source.optional(rejection, str):
            source.refuse(rejection, "megarl rejects by the trainer's old log-probs; use null, or bypass_mode=false")
        return
    level = source.choice(weights, {None: "", "token": "token", "sequence": "seq"})
    rejects = source.choice(rejection, {None: "", "seq_sum_k1": "sequence", "seq_mean_k1": "geometric"})
    if (level or rejects) and not source.get(f"{ROLLOUT}.calculate_log_probs", bool):
        level = rejects = ""
    draft.set("recipe.mismatch", f"{level}_tis" if level else "none", weights)
    if level:
        low, high = _bounds(draft, threshold := f"{weights}_threshold")
        draft.set("recipe.mismatch_high", high, threshold)
        if low and level == "seq":
            source.refuse(threshold, "megarl masks only tokens by two bounds; give the upper one alone")
        elif low:
            draft.set("recipe.mismatch", "token_icepop", weights)
            draft.set("recipe.mismatch_low", low, threshold)
    if rejects:
        low, high = _bounds(draft, threshold := f"{rejection}_threshold")
        draft.set("recipe.rejection", rejects, rejection)
        draft.set("recipe.rejection_low", 1 / high, threshold, why="verl bounds the inverse ratio")
        draft.set("recipe.rejection_high", 1 / low if low else high, threshold)
        draft.differences.append("Rejected responses keep their rewards in the baseline, and leave every denominator.")


def _bounds(draft: Draft, key: str) -> tuple[float | None, float]:
    """Read a threshold, which is UPPER or LOWER_UPPER."""
    try:
        bounds: list[Any] = [float(part) for part in str(draft.source.either(key, float, str)).split("_")]
    except ValueError:
        bounds = []
    if len(bounds) not in (1, 2) or not all(0 < bound < float("inf") for bound in bounds):
        draft.source.refuse(key, "expected a number above 0, or two as in 0.5_2.0")
        bounds = [2.0]
    return bounds[0] if bounds[1:] else None, bounds[-1]


def _group_filter(draft: Draft) -> None:
    source, metric, most = draft.source, "algorithm.filter_groups.metric", "algorithm.filter_groups.max_num_gen_batches"
    compared = source.choice(metric, {"reward": "reward", "score": "score", "acc": "acc"})
    rounds = source.get(most, int)
    draft.set("recipe.group_filter", "zero_variance", "algorithm.filter_groups.enable")
    draft.set("recipe.backfill", "resample", "algorithm.filter_groups.enable")
    draft.set("recipe.backfill_rounds", rounds if rounds > 0 else REFILL_ROUNDS, most)
    draft.differences.append(
        "After recipe.backfill_rounds, a step trains on the groups that it has; verl keeps sampling."
    )
    if compared == "reward" and "recipe.overlong" in draft.values:
        draft.differences.append("The group filter compares scores before the overlong penalty, not after it.")
    if compared == "acc" and source.either("reward.custom_reward_function.path", str):
        draft.differences.append("The group filter compares your function's score, not its acc.")
