"""The first mini-batch's old log-probs come from its update, and nothing changes but the work."""

from unittest.mock import patch

import pytest
import torch
from layout_ranks import DEFERRED, Layout, config_for, make_batch, sampled_by_another, state_of

from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.recipes.recipe import Recipe

pytestmark = pytest.mark.slow


def step(model, mesh, recipe, defer_first):
    """Return the sequences that annotating scored, the old log-probs after the step, and the learner's state."""
    config = config_for(str(model), Layout())
    schedule = config.schedule.model_copy(update={"minibatch_prompts": 2, "epochs": 2})
    learner = Learner(config.model_copy(update={"schedule": schedule}), recipe, read_hf_config(model), mesh)
    rank_batch = scatter(learner, sampled_by_another(learner))
    with patch.object(learner, "_run", wraps=learner._run) as passes:
        rank_batch = learner.annotate(rank_batch, defer_first=defer_first)
    (minibatch,) = [call.args[1] for call in passes.call_args_list if call.args[0] is learner.policy.chunks]
    scored = sum(map(len, minibatch.micro_batches))
    for share in learner.updates(rank_batch):
        learner.update(share, 0)
    return scored, rank_batch.batch.old_logprobs, state_of(learner)


KL_IN_REWARD = {"kl_coef": 0.1, "kl_in": "reward"}
SAVING = DEFERRED | {"grpo": Recipe.named("grpo"), "kl in the reward": Recipe.named("reinforce", **KL_IN_REWARD)}
OF_WHOLE_BATCHES = {
    "rejection": Recipe.named("grpo", rejection="geometric", rejection_low=0.9, rejection_high=1.1),
    "corrected kl in the reward": Recipe.named("reinforce", mismatch="token_tis", **KL_IN_REWARD),
    "entropy_share": Recipe.named("grpo", entropy_share=0.5),
}


@pytest.mark.parametrize("case", SAVING | OF_WHOLE_BATCHES)
def test_deferring_gives_the_same_step(qwen2, mesh, case):
    recipe = (SAVING | OF_WHOLE_BATCHES)[case]
    (count, old, state), (scored, deferred_old, deferred_state) = (step(qwen2, mesh, recipe, x) for x in (0, 1))
    assert scored == (count - 8 if case in SAVING else count)  # the first mini-batch has two groups of four
    assert torch.equal(old, deferred_old)
    assert [name for name in state if not torch.equal(state[name], deferred_state[name])] == []


def test_the_first_update_has_no_proximal_gradient_whatever_the_rounding_of_the_old_log_probs(qwen2, mesh):
    def norm(**fields):
        recipe = Recipe.named(
            "grpo", mismatch="token_tis", entropy_share=0.9, **fields
        )  # which scores all samples first
        learner = Learner(config_for(str(qwen2), Layout()), recipe, read_hf_config(qwen2), mesh)
        rank_batch = learner.annotate(scatter(learner, make_batch(recipe)), defer_first=True)
        rank_batch.batch.old_logprobs += 1e-6  # as from other micro-batches, after a rejection
        return learner.update(learner.updates(rank_batch)[0], 0).grad_norm

    assert norm(proximal="absolute_log_ratio", proximal_level="token", proximal_coef=1.0) == pytest.approx(norm())
