"""Score centering against the paper's formula in float64, and its promise: a constant reward moves nothing."""

import pytest
import torch

from megarl.algorithms import Recipe, loss
from megarl.types import UserError

ROWS, LENGTH, VOCABULARY = 6, 5, 12
AGAINST_THE_SAMPLER = {"ratio": "token", "old_policy": "rollout"}
# A recipe's fields, and the paper's weight of a token by its ratio r = p / q and its advantage.
WEIGHTS = {
    "alone": ({}, lambda r, _: torch.ones_like(r)),
    "alone, in GRPO's first update": ({"ratio": "token", "clip": "ppo"}, lambda r, _: torch.ones_like(r)),
    "tis": ({"mismatch": "token_tis"}, lambda r, _: r.clamp(max=2)),
    "tis, of the current policy": (
        AGAINST_THE_SAMPLER | {"clip": "cispo", "clip_high": 1.0},
        lambda r, _: r.clamp(max=2),
    ),
    "mis": ({"mismatch": "token_icepop"}, lambda r, _: r * ((r >= 0.5) & (r <= 5))),
    "ppo": (
        AGAINST_THE_SAMPLER | {"clip": "ppo", "dual_clip": 3.0},
        lambda r, advantage: r * torch.where(advantage > 0, r <= 1.2, (r >= 0.8) & (r <= 3)),
    ),
}
LATER_UPDATES = [
    {"ratio": "token", "clip": "ppo"},
    {"ratio": "token", "clip": "ppo", "mismatch": "token_tis"},
    {"ratio": "token", "clip": "sapo", "mismatch": "token_icepop"},
    {"mismatch": "token_tis"},
]


def normal(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def of(logprobs, tokens):
    return logprobs.gather(-1, tokens[..., None])[..., 0]


def gradient(fields, logits, old, sampler, tokens, advantages, mask, k):
    """Of megarl's summed loss, by the logits. `old` and `sampler` are log-probs of the whole vocabulary."""
    logits = logits.clone().requires_grad_()
    policy, (listed, ids) = logits.log_softmax(-1), sampler.topk(k)
    value = loss(
        Recipe(**{"score_centering": True, "aggregation": "token_mean"} | fields),
        of(policy, tokens),
        of(old, tokens),
        advantages,
        mask,
        rollout_logprobs=of(sampler, tokens),
        top_logprobs=policy.gather(-1, ids),
        rollout_top_logprobs=listed,
        old_top_logprobs=old.gather(-1, ids),
    )
    return torch.autograd.grad(value * mask.sum(), logits)[0]


def by_the_paper(weight, logits, sampler, tokens, advantages, k):
    """-A (w s - E[w s]), with a sum over the whole vocabulary of a sampler whose tail is a multiple of the policy's."""
    p, q = logits.softmax(-1), sampler.exp()
    is_head = torch.zeros_like(q, dtype=torch.bool).scatter(-1, q.topk(k).indices, True)
    rho = (q * ~is_head).sum(-1, keepdim=True) / (p * ~is_head).sum(-1, keepdim=True)
    modelled = torch.where(is_head, q, rho * p)
    scores = torch.eye(VOCABULARY) - p[..., None, :]  # [rows, length, token, logit]
    advantages = advantages[:, None, None]
    mean_score = ((modelled * weight(p / modelled, advantages))[..., None] * scores).sum(-2)
    own_score = torch.nn.functional.one_hot(tokens, VOCABULARY) - p
    return -advantages * (of(weight(p / q, advantages), tokens)[..., None] * own_score - mean_score)


def drawn():
    """(logits, a sampler's log-probs, its tokens, advantages, a ragged mask)."""
    logits = normal(0, ROWS, LENGTH, VOCABULARY)
    sampler = (logits + 0.8 * normal(1, *logits.shape)).log_softmax(-1)
    tokens = (normal(2, ROWS, LENGTH).abs() * 100).long() % VOCABULARY
    mask = (torch.arange(LENGTH) <= torch.arange(ROWS)[:, None]).double()
    return logits, sampler, tokens, torch.tensor([1.0, -0.5, 0.0, 2.0, -1.5, 0.3]).double(), mask


@pytest.mark.parametrize("k", [1, 4, VOCABULARY])
@pytest.mark.parametrize("name", WEIGHTS)
def test_the_gradient_is_the_papers(name, k):
    (fields, weight), (logits, sampler, tokens, advantages, mask) = WEIGHTS[name], drawn()
    found = gradient(fields, logits, logits.log_softmax(-1), sampler, tokens, advantages, mask, k)
    expected = by_the_paper(weight, logits, sampler, tokens, advantages, k) * mask[..., None]
    assert (found - expected).abs().max() < 1e-12


@pytest.mark.parametrize(
    "fields",
    [{"mismatch": "seq_tis"}, {"ratio": "sequence", "clip": "ppo", "clip_low": 0.2, "clip_high": 0.2}],
    ids=str,
)
def test_a_responses_weight_multiplies_its_centered_scores(fields):
    logits, sampler, tokens, advantages, mask = drawn()
    old = (logits + 0.4 * normal(3, *logits.shape)).log_softmax(-1)
    given = (logits, old, sampler, tokens, advantages, mask, 4)
    weighted, plain = (gradient(own | {"score_centering": False}, *given)[:, 0, 0] for own in (fields, {}))
    weights = (weighted / plain).nan_to_num()
    assert len(weights.unique()) > 3
    assert (gradient(fields, *given) - weights[:, None, None] * gradient({}, *given)).abs().max() < 1e-12


@pytest.mark.parametrize("advantage", [1.0, -1.0])
@pytest.mark.parametrize("fields", [*(fields for fields, _ in WEIGHTS.values()), *LATER_UPDATES], ids=str)
def test_a_constant_reward_moves_nothing_on_average_and_without_centering_it_does(fields, advantage):
    """Each token of the vocabulary is one response, which counts with the sampler's probability of it."""
    policy, old, sampler = (normal(4, VOCABULARY) + 0.8 * normal(seed, VOCABULARY) for seed in (5, 6, 7))
    rows = [values.log_softmax(-1).expand(VOCABULARY, 1, -1) for values in (policy, old, sampler)]
    tokens, mask = torch.arange(VOCABULARY)[:, None], torch.ones(VOCABULARY, 1)

    def drift(is_centered):
        advantages = torch.full((VOCABULARY,), advantage).double()
        of_each = gradient(fields | {"score_centering": is_centered}, *rows, tokens, advantages, mask, VOCABULARY)
        return (sampler.softmax(-1) @ of_each[:, 0]).abs().max()

    assert drift(True) < 1e-12
    assert drift(False) > 1e-3


def test_unlisted_entries_and_positions_off_the_mask_have_no_effect():
    logits, sampler, tokens, advantages, mask = drawn()
    given = (logits, logits.log_softmax(-1), sampler, tokens, advantages, mask)
    fields, logits = {"ratio": "token", "clip": "ppo", "mismatch": "token_tis"}, logits.clone().requires_grad_()
    policy, (listed, ids) = logits.log_softmax(-1), sampler.topk(3)

    def padded(values, filler):
        values = torch.cat([values, torch.full_like(values, filler)], dim=-1)
        return values.masked_fill(mask[..., None] == 0, torch.nan)

    value = loss(
        Recipe(score_centering=True, aggregation="token_mean", **fields),
        of(policy, tokens),
        of(policy, tokens),
        advantages,
        mask,
        rollout_logprobs=of(sampler, tokens),
        top_logprobs=padded(policy.gather(-1, ids), -torch.inf),
        rollout_top_logprobs=padded(listed, -torch.inf),
        old_top_logprobs=padded(policy.gather(-1, ids), 5.0),
    )
    (found,) = torch.autograd.grad(value * mask.sum(), logits)
    assert (found - gradient(fields, *given, 3)).abs().max() < 1e-12


def test_the_loss_names_the_top_log_probs_that_it_lacks():
    values = torch.zeros(1, 1)
    with pytest.raises(ValueError, match="needs top_logprobs, rollout_top_logprobs, old_top_logprobs$"):
        loss(Recipe.named("grpo", score_centering=True), values, values, values, values)


@pytest.mark.parametrize(
    ("name", "fields", "reason"),
    [
        ("iterative_dpo", {}, "objective=dpo has no policy gradient"),
        ("dppo", {}, "clip=dppo_tv weights a token by more than its ratio"),
        ("gmpo", {}, "clip=token_log weights a token by more than its ratio"),
        ("grpo", {"token_objective": "own:objective"}, "says nothing of the tokens that weren't sampled"),
    ],
)
def test_a_recipe_without_a_mean_score_is_refused_with_the_reason(name, fields, reason):
    with pytest.raises(UserError, match=f"{reason}.*; use recipe.score_centering=false"):
        Recipe.named(name, score_centering=True, **fields)
