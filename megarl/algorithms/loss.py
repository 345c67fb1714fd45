"""The loss of each token: ratio, clip and aggregation, proximal term, KL and entropy.

The losses are sums over tokens, not means, because the tokens' weights already contain the denominator.
"""

import math
from dataclasses import replace

import torch
from torch import Tensor

from megarl.algorithms.centering import expected_objective, reads_old_top_logprobs
from megarl.algorithms.custom import custom_function, objective_values
from megarl.algorithms.mismatch import accepted, mismatch_weights, sequence_mean, sequence_sum
from megarl.algorithms.pairwise import dpo_loss
from megarl.algorithms.tokens import Tokens, teacher_or_own, token_advantages
from megarl.ops import rules
from megarl.ops.epilogue import policy_epilogue
from megarl.ops.rules import LOG_RATIO_LIMIT, Rule
from megarl.recipes.clips import CLIP_RULES, Surrogate
from megarl.recipes.recipe import Recipe


def loss(
    recipe: Recipe,
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    mask: Tensor,
    *,
    entropy: Tensor | None = None,
    ref_logprobs: Tensor | None = None,
    rollout_logprobs: Tensor | None = None,
    prompt_ids: Tensor | None = None,
    max_response_tokens: int | None = None,
    top_k_kl: Tensor | None = None,
    top_logprobs: Tensor | None = None,
    rollout_top_logprobs: Tensor | None = None,
    old_top_logprobs: Tensor | None = None,
) -> Tensor:
    """Return the recipe's scalar, differentiable loss for one mini-batch of padded responses.

    This is the entry point for notebooks. The learner runs the same code on one part of a mini-batch at a time.

    Args:
        logprobs, old_logprobs, ref_logprobs, rollout_logprobs: [B, L], of each response's tokens, in nats, by the
            policy, by the policy before the step, by the frozen reference (kl_coef > 0) and by the engine that sampled
            (mismatch, rejection, old_policy=rollout, off_policy_limit, kl_in).
        advantages: [B] or [B, L], from `credit` or `gae`.
        mask: [B, L], 1 on response tokens; a row without response tokens doesn't count.
        entropy: [B, L], nats; needed when entropy_coef is not 0, entropy_share less than 1, or token_objective
            takes it.
        prompt_ids: i64[B], the prompt of each row; needed by objective=dpo and prompt_mean_token_mean.
        max_response_tokens: the constant divisor of seq_mean_token_sum_norm.
        top_k_kl: [B, L], from `distillation.top_k_kl`; needed by kl_top_k.
        top_logprobs, rollout_top_logprobs, old_top_logprobs: [B, L, k], of the k tokens that the engine found likeliest
            at each position, by the policy, the engine and the policy before the step; needed by score_centering, the
            last only with a token's ratio or correction. Where the engine's is -inf, no token is listed.

    Raises ValueError with the names of the arguments that the recipe needs and that are missing.
    """
    rows, columns = logprobs.shape
    optional_arguments = {
        "entropy": entropy,
        "ref_logprobs": ref_logprobs,
        "top_k_kl": top_k_kl,
        "top_logprobs": top_logprobs,
        "rollout_top_logprobs": rollout_top_logprobs,
        "old_top_logprobs": old_top_logprobs,
        "rollout_logprobs": rollout_logprobs,
        "prompt_ids": prompt_ids,
        "max_response_tokens": max_response_tokens,
    }
    missing = [name for name in _required_arguments(recipe) if optional_arguments[name] is None]
    if missing:
        raise ValueError(f"recipe {recipe.name} needs {', '.join(missing)}")
    if advantages.dim() == 1:
        advantages = advantages.unsqueeze(1).expand(rows, columns)
    row_prompts = torch.arange(rows) if prompt_ids is None else torch.unique(prompt_ids, return_inverse=True)[1]
    sequence = torch.arange(rows).repeat_interleave(columns)
    token_prompts = row_prompts.repeat_interleave(columns)
    flat_mask = mask.reshape(-1).to(logprobs)
    correction = None
    if recipe.corrects_mismatch:
        assert rollout_logprobs is not None
        mismatch_inputs = (old_logprobs.reshape(-1).detach(), rollout_logprobs.reshape(-1), flat_mask, sequence)
        correction = mismatch_weights(recipe, *mismatch_inputs)
        flat_mask = accepted(recipe, *mismatch_inputs)
    flat_advantages, proximal_mask = token_advantages(
        recipe,
        advantages.reshape(-1),
        flat_mask,
        sequence,
        sampled_logprobs=_flatten(rollout_logprobs),
        ref_logprobs=_flatten(ref_logprobs),
        old_logprobs=old_logprobs.reshape(-1).detach(),
        entropy=None if entropy is None else entropy.reshape(-1).detach(),
    )
    mask_rows = flat_mask.view(rows, columns)
    weights = sequence_weights(recipe, (mask_rows > 0).sum(1), row_prompts, max_response_tokens).to(logprobs)
    old_policy_logprobs = rollout_logprobs if recipe.old_policy == "rollout" else old_logprobs
    assert old_policy_logprobs is not None
    return policy_loss(
        recipe,
        Tokens(
            logprobs=logprobs.reshape(-1),
            entropy=torch.zeros_like(flat_mask) if entropy is None else entropy.reshape(-1),
            advantages=flat_advantages,
            weights=(weights[:, None] * mask_rows).reshape(-1),
            mask=flat_mask,
            sequence=sequence,
            prompt=token_prompts,
            old_logprobs=old_policy_logprobs.reshape(-1).detach(),
            ref_logprobs=_flatten(ref_logprobs),
            correction=correction,
            held=proximal_mask,
            top_k_kl=_flatten(top_k_kl),
            sampled_logprobs=_flatten(rollout_logprobs),
            behavior_logprobs=_flatten(rollout_logprobs),
            top_logprobs=_flatten(top_logprobs),
            rollout_top_logprobs=_flatten(rollout_top_logprobs),
            old_top_logprobs=None if old_top_logprobs is None else old_top_logprobs.flatten(0, 1).detach(),
        ),
    )


def _required_arguments(recipe: Recipe) -> list[str]:
    """Return the names of the optional arguments of `loss` that the recipe or its custom token objective needs."""
    objective_arguments = custom_function(recipe, "token_objective").required if recipe.token_objective else []
    is_required = {
        "entropy": recipe.entropy_coef != 0 or recipe.entropy_share < 1 or "entropy" in objective_arguments,
        "ref_logprobs": recipe.needs_reference,
        "top_k_kl": recipe.kl_top_k is not None,
        "top_logprobs": recipe.score_centering,
        "rollout_top_logprobs": recipe.score_centering,
        "old_top_logprobs": reads_old_top_logprobs(recipe),
        "rollout_logprobs": recipe.reads_rollout_logprobs or "rollout_logprobs" in objective_arguments,
        "prompt_ids": recipe.objective == "dpo" or recipe.aggregation == "prompt_mean_token_mean",
        "max_response_tokens": recipe.aggregation == "seq_mean_token_sum_norm",
    }
    return [name for name, required in is_required.items() if required]


def _flatten(values: Tensor | None) -> Tensor | None:
    """Return the tensor [B, L, ...] as [B L, ...], or None if `values` is None."""
    return None if values is None else values.flatten(0, 1)


def sequence_weights(recipe: Recipe, tokens: Tensor, prompts: Tensor, max_response_tokens: int | None = None) -> Tensor:
    """Return f64[S]: for each sequence, the weight of each of its tokens in the loss, by `recipe.aggregation`.

    The weights contain the global denominator. They are computed for the whole mini-batch, so the gradient can't depend
    on the division into micro-batches and ranks. With objective=dpo, each weight is 1 over the number of prompts.

    Args:
        tokens: i64[S], number of response tokens of each sequence; sequences without any get weight 0.
        prompts: i64[S], the prompt of each sequence.
        max_response_tokens: the divisor of seq_mean_token_sum_norm.
    """
    nonempty = tokens > 0
    lengths = tokens.double().clamp(min=1)
    prompt_count = max(len(prompts[nonempty].unique()), 1)
    if recipe.objective == "dpo":
        weights = torch.full_like(lengths, 1 / prompt_count)
    elif recipe.aggregation == "token_mean":
        weights = torch.full_like(lengths, 1 / max(int(tokens.sum()), 1))
    elif recipe.aggregation == "prompt_mean_token_mean":
        prompt_index = torch.unique(prompts, return_inverse=True)[1]
        weights = 1 / prompt_count / sequence_sum(tokens.double(), prompt_index).clamp(min=1)
    else:
        weights = torch.full_like(lengths, 1 / max(int(nonempty.sum()), 1))
        if recipe.aggregation == "seq_mean_token_mean":
            weights = weights / lengths
        elif recipe.aggregation == "seq_mean_token_sum_norm":
            assert max_response_tokens is not None, "seq_mean_token_sum_norm needs the response limit"
            weights = weights / max_response_tokens
    return weights * nonempty


def skips_zero_advantage(recipe: Recipe) -> bool:
    """Return whether the recipe learns only from sequences with a nonzero advantage.

    If so, a sequence with advantage 0 has no gradient, whatever the policy is, and its log-probs don't affect the
    weights or advantages of other sequences. Such a sequence counts in `sequence_weights`, but needs no forward pass.
    """
    return (
        recipe.objective == "policy_gradient"
        and recipe.token_objective is None
        and not recipe.needs_critic
        and recipe.kl_coef == recipe.entropy_coef == 0
        and not recipe.compares_tokens
        and recipe.proximal == "none"
        and recipe.rejection == "none"
    )


def is_per_token(recipe: Recipe) -> bool:
    """Return whether a token's loss depends on the policy only through the distribution at that token's position.

    `policy_loss` may then be called on any subset of the tokens, which saves the learner a GEMM (docs/kernels.md).
    """
    return (
        recipe.objective == "policy_gradient"
        and not recipe.token_objective
        and recipe.ratio in ("none", "token")
        and recipe.off_policy_limit is None
        and recipe.mismatch != "seq_tis"
        and (recipe.proximal == "none" or recipe.proximal_level == "token")
        and not recipe.kl_top_k
    )


def policy_loss(recipe: Recipe, tokens: Tokens) -> Tensor:
    """Return the weighted sum over tokens of -objective + proximal + kl_coef * KL - entropy_coef * entropy.

    With objective=dpo, return the DPO loss instead.
    """
    if recipe.objective == "dpo":
        return dpo_loss(recipe, tokens)
    if tokens.has_teacher is not None and tokens.ref_logprobs is not None:
        tokens = replace(tokens, ref_logprobs=teacher_or_own(tokens.ref_logprobs, tokens.logprobs, tokens.has_teacher))
    logprobs = tokens.on_mask(tokens.logprobs)
    old_logprobs = logprobs.detach() if tokens.old_logprobs is None else tokens.on_mask(tokens.old_logprobs)
    log_ratio = logprobs - old_logprobs
    advantages = tokens.on_mask(tokens.advantages)
    rule = token_rule(recipe)
    assert rule.kl_coef == 0 or tokens.ref_logprobs is not None, "kl_coef > 0 needs reference log-probs"
    if recipe.off_policy_limit is not None:  # off-policy sequence masking, as in DeepSeek-V3.2, arXiv 2512.02556
        sampled_logprobs = old_logprobs if tokens.sampled_logprobs is None else tokens.on_mask(tokens.sampled_logprobs)
        drift = sequence_mean(sampled_logprobs - logprobs.detach(), tokens.mask, tokens.sequence)
        advantages = torch.where((advantages < 0) & (drift > recipe.off_policy_limit), 0.0, advantages)
    weights = tokens.on_mask(tokens.weights)
    correction = None if tokens.correction is None else tokens.on_mask(tokens.correction)
    unfused_sum = expected_sum = None
    objective_log_ratio = log_ratio_of(recipe, log_ratio, advantages, tokens.mask, tokens.sequence)
    if recipe.score_centering:
        expected_sum = (expected_objective(recipe, tokens, objective_log_ratio, advantages) * weights).sum()
    if recipe.token_objective or recipe.clip not in rules.FUSED_CLIPS:
        # The fused epilogue lacks this objective, so autograd computes it. With advantages of 0, the epilogue then adds
        # only the KL and entropy terms. A log-prob of -1 keeps the objective finite off the mask, where it is unused.
        safe_logprobs = torch.where(tokens.mask > 0, logprobs, -1.0)
        if recipe.token_objective:
            objective = objective_values(recipe, tokens, log_ratio, advantages)
        else:
            objective = surrogate(recipe, safe_logprobs, objective_log_ratio, advantages).value * advantages
        unfused_sum = (tokens.on_mask(objective) * weights * (1 if correction is None else correction)).sum()
        advantages = torch.zeros_like(advantages)
    total = policy_epilogue(
        rule,
        logprobs,
        objective_log_ratio,
        advantages,
        weights,
        correction=correction,
        entropy=tokens.on_mask(tokens.entropy),
        ref_logprobs=None if tokens.ref_logprobs is None else tokens.on_mask(tokens.ref_logprobs),
    ).sum()
    if unfused_sum is not None:
        total = total - unfused_sum
    if expected_sum is not None:
        total = total + expected_sum
    if recipe.proximal != "none":
        total = total + recipe.proximal_coef * _proximal_penalty(recipe, tokens, log_ratio)
    if recipe.kl_top_k:
        assert tokens.top_k_kl is not None, "kl_top_k needs the teacher's likeliest tokens"
        total = total + recipe.kl_coef * (tokens.on_mask(tokens.top_k_kl) * weights).sum()
    elif recipe.kl_estimator == "k3_ratio" and recipe.kl_coef:
        assert tokens.ref_logprobs is not None
        kl = kl_estimate("k3", logprobs, tokens.on_mask(tokens.ref_logprobs))
        ratio = log_ratio.clamp(max=LOG_RATIO_LIMIT).exp() * (1 if correction is None else correction)
        total = total + recipe.kl_coef * (ratio * kl * weights).sum()
    return total


def token_rule(recipe: Recipe) -> Rule:
    """Return the recipe's constants for the fused per-token loss: its ratio, clip, KL and entropy settings.

    The rule's kl_coef is 0 if the KL term is computed elsewhere: in the rewards or advantages, or, for k3_ratio and
    kl_top_k, by `policy_loss`.
    """
    rule = Rule(**{name: getattr(recipe, name) for name in Rule._fields if name in Recipe.model_fields})
    is_kl_fused = recipe.kl_in == "loss" and recipe.kl_estimator != "k3_ratio" and not recipe.kl_top_k
    return rule if is_kl_fused else rule._replace(kl_coef=0.0)


def log_ratio_of(recipe: Recipe, log_ratio: Tensor, advantages: Tensor, mask: Tensor, sequence: Tensor) -> Tensor:
    """Return f[T]: the log of the importance ratio that the objective uses for each token, by `recipe.ratio`.

    It is the token's log-ratio, or its sequence's mean log-ratio (GSPO, arXiv 2507.18071, equation 5), or this mean
    with the gradient of the token's log-ratio (GSPO-token, section 4.3). clip=token_log clips the tokens' log-ratios
    before the mean is taken (GMPO, 2507.20673).
    """
    if recipe.clip == "token_log":
        clipped_above = log_ratio.clamp(max=recipe.clip_high)
        clipped_below = log_ratio.clamp(min=-recipe.clip_low)
        log_ratio = torch.where(advantages > 0, clipped_above, clipped_below)
    if recipe.ratio == "sequence":
        log_ratio = sequence_mean(log_ratio, mask, sequence)
    elif recipe.ratio == "sequence_token":
        log_ratio = sequence_mean(log_ratio.detach(), mask, sequence) + (log_ratio - log_ratio.detach())
    return log_ratio


def surrogate(recipe: Recipe, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    """Apply the clip rule `recipe.clip` under autograd, to log-ratios that are capped at LOG_RATIO_LIMIT.

    The result holds each token's factor, which times the advantage is the token's objective, and, if the rule has
    bounds, which tokens are clipped from below and from above.
    """
    return CLIP_RULES[recipe.clip].surrogate(recipe, logprobs, log_ratio.clamp(max=LOG_RATIO_LIMIT), advantages)


def clipped_tokens(
    recipe: Recipe, logprobs: Tensor, old_logprobs: Tensor, advantages: Tensor, mask: Tensor, sequence: Tensor
) -> tuple[Tensor, Tensor]:
    """Return which tokens' importance ratios the recipe clips: (from below, from above), bool[T] each.

    The result is for metrics. The dual clip, which applies to negative advantages, counts as clipping from above.
    """
    log_ratio = torch.where(mask > 0, logprobs - old_logprobs, 0.0)
    advantages = torch.where(mask > 0, advantages, 0.0)
    if recipe.clip == "token_log":
        return (advantages < 0) & (log_ratio < -recipe.clip_low), (advantages > 0) & (log_ratio > recipe.clip_high)
    _, below, above = surrogate(
        recipe, logprobs, log_ratio_of(recipe, log_ratio, advantages, mask, sequence), advantages
    )
    all_false = torch.zeros_like(mask, dtype=torch.bool)
    below = all_false if below is None else below
    above = all_false if above is None else above
    return below, above


def _proximal_penalty(recipe: Recipe, tokens: Tokens, log_ratio: Tensor) -> Tensor:
    """Return the weighted sum of the proximal penalties on the tokens' log-ratios, or on each sequence's sum of them.

    The penalty is half the square, as in Kimi k1.5 (arXiv 2501.12599, equation 3), or the absolute value, by which
    KL-Cov's code (2505.22617) estimates the KL to the old policy. If `tokens.held` is set, only its tokens count.
    The caller multiplies the result by `recipe.proximal_coef`.
    """

    def penalty(log_ratios: Tensor) -> Tensor:
        """Return the absolute value or half the square of each log-ratio, as `recipe.proximal` says."""
        return log_ratios.abs() if recipe.proximal == "absolute_log_ratio" else 0.5 * log_ratios**2

    weights = tokens.weights if tokens.held is None else tokens.weights * tokens.held
    if recipe.proximal_level == "sequence":  # the tokens of a sequence share one penalty
        log_ratio = sequence_sum(log_ratio * tokens.mask, tokens.sequence)
        weights = weights / sequence_sum(tokens.mask, tokens.sequence).clamp(min=1)
    return (penalty(log_ratio) * weights).sum()


def next_kl_coef(recipe: Recipe, kl: float) -> float:
    """Return the adaptive KL coefficient for the next step, after a step whose KL was `kl`, in nats per token.

    The coefficient rises if `kl` is above `recipe.kl_target` and falls if it is below, by at most 2% (Ziegler et al.,
    arXiv 1909.08593). It stays the same if the recipe has no target, or if `kl` is NaN or Inf.
    """
    if recipe.kl_target is None or not math.isfinite(kl):
        return recipe.kl_coef
    error = min(max(kl / recipe.kl_target - 1, -0.2), 0.2)
    return recipe.kl_coef * (1 + 0.1 * error)


def kl_estimate(estimator: str, logprobs: Tensor, ref_logprobs: Tensor) -> Tensor:
    """Return [T]: an estimate of KL(policy || reference) at each sampled token, by Schulman's k1, k2 or k3."""
    return rules.kl_estimate(logprobs, ref_logprobs, LOG_RATIO_LIMIT, estimator)[0]
