"""Which recipes the head may compute in one pass, and that it then gives autograd's gradients."""

import pytest
import torch
from layout_ranks import TESTED, Layout, make_learner, run_recipe

from megarl.algorithms.loss import is_per_token
from megarl.ops.tuning import TILES
from megarl.recipes.recipe import Recipe


def test_the_settings_decide_on_one_pass_and_not_the_name():
    for name in ("raft", "raft_pp", "reinforce", "reinforce_rej", "grpo", "ppo"):
        assert is_per_token(Recipe.named(name)) and is_per_token(Recipe.named(name, "minimal_rl"))
    assert is_per_token(Recipe.named("gspo", ratio="token"))
    assert not is_per_token(Recipe.named("grpo", ratio="sequence"))
    assert not is_per_token(TESTED["own objective"])


@pytest.mark.full
@pytest.mark.slow
def test_every_recipe_with_one_pass_has_the_gradients_of_autograd(mesh, qwen3, monkeypatch):
    learner, scored = make_learner(str(qwen3), Layout(tokens=1000), mesh), {}
    critic = learner.critic
    monkeypatch.setitem(TILES, "cpu", TILES["cpu"] | {"forward": (128, 32), "loss": (128, 32)})
    for recipe in filter(is_per_token, TESTED.values()):
        with monkeypatch.context() as patch:
            patch.delattr("megarl.learner.learner.make_policy_loss")
            found = run_recipe(learner, recipe, critic, scored)
        with monkeypatch.context() as patch:
            patch.setattr("megarl.learner.learner.is_per_token", lambda recipe: False)
            expected = run_recipe(learner, recipe, critic, scored)
        assert torch.equal(found["logprobs"], expected["logprobs"]), recipe.name
        assert found["loss"] == pytest.approx(expected["loss"], rel=1e-5, abs=1e-6), recipe.name
        for name, gradient in expected["gradients"].items():
            assert (found["gradients"][name] - gradient).norm() < 1e-5 * gradient.norm(), (recipe.name, name)
