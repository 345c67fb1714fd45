"""A step's first update is taken at the old policy, so its own log-probs replace a forward pass before it."""

from dataclasses import replace

from megarl.algorithms.mismatch import mismatch_weights, sampler_or_own
from megarl.algorithms.tokens import Tokens, token_advantages
from megarl.recipes.recipe import Recipe


def at_old_policy(recipe: Recipe, tokens: Tokens) -> Tokens:
    """Return the tokens with all that follows from the old log-probs, which are their own log-probs as constants.

    The given `sampled_logprobs` are the engine's, and the given `advantages` lack the term of kl_in=advantage.
    The recipe must not need the old log-probs of a whole batch: `recipe.needs_old_logprobs(1)` is false.
    """
    own_logprobs = tokens.logprobs.detach()
    if tokens.sampled_logprobs is None:
        assert not recipe.reads_rollout_logprobs, "the recipe needs the engine's log-probs"
        return replace(tokens, old_logprobs=own_logprobs)
    sampled_logprobs = sampler_or_own(tokens.sampled_logprobs, own_logprobs, tokens.off_policy)
    correction = None
    if recipe.corrects_mismatch:
        correction = mismatch_weights(recipe, own_logprobs, sampled_logprobs, tokens.mask, tokens.sequence)
    advantages = tokens.advantages
    if recipe.kl_in == "advantage":
        advantages, _ = token_advantages(
            recipe,
            advantages,
            tokens.mask,
            tokens.sequence,
            sampled_logprobs=sampled_logprobs,
            ref_logprobs=tokens.ref_logprobs,
            has_teacher=tokens.has_teacher,
            old_logprobs=own_logprobs,
        )
    return replace(
        tokens,
        old_logprobs=sampled_logprobs if recipe.old_policy == "rollout" else own_logprobs,
        sampled_logprobs=sampled_logprobs,
        correction=correction,
        advantages=advantages,
    )
