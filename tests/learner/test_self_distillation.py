"""The learner under teacher prompts: what the reference reads, what it shares, and who gets no KL term."""

from dataclasses import replace

import pytest
import torch
from dealing import collected, only_update
from layout_ranks import Layout, config_for, gradients_of, make_batch, noise
from transformers import AutoModelForCausalLM

from megarl.learner import learner as learner_module
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.monitoring.metrics import update_metrics
from megarl.recipes.recipe import RECIPES, Recipe

OPSD = RECIPES["opsd"]


def learner_of(policy, teacher, mesh, layout=None):
    config = config_for(str(policy), layout or Layout())
    config = config.model_copy(update={"model": config.model.model_copy(update={"reference": str(teacher)})})
    return Learner(config, OPSD, read_hf_config(policy), mesh, temperature=0.8, shard_optimizer=False)


def sampled_batch():
    batch = make_batch(OPSD)
    return replace(batch, rollout_logprobs=-noise(batch, 0).abs() * batch.mask)


def gradient(learner, recipe, batch):
    learner.recipe = recipe
    learner.backward(only_update(learner, learner.annotate(scatter(learner, batch))))
    return torch.cat([values.flatten() for values in gradients_of(learner.policy, learner).values()])


def relative(found, expected):
    return float((found - expected).norm() / expected.norm())


def test_with_its_own_prompt_as_the_teachers_the_gradient_is_that_of_distillation(qwen2, qwen3, mesh):
    learner, batch = learner_of(qwen2, qwen3, mesh), sampled_batch()
    batch.advantages.zero_()
    expected = gradient(learner, RECIPES["on_policy_distillation"], batch)
    assert relative(gradient(learner, OPSD, batch), expected) > 0.1
    starts = zip(batch.cu_seqlens, batch.prompt_lengths, strict=False)
    batch.teacher_prompts = [batch.tokens[start : start + length].int().numpy() for start, length in starts]
    difference = relative(gradient(learner, OPSD, batch), expected)
    print(f"relative difference: {difference:.1e}")
    assert difference < 1e-6


@pytest.mark.parametrize("layout", [Layout(tokens=64), Layout(tokens=300, packing=False, share_prompts=False)])
def test_the_teacher_scores_the_responses_tokens_after_the_teacher_prompt(qwen2, qwen3, mesh, layout):
    """At 64 tokens, some of the teacher's sequences are longer than a micro-batch."""
    learner, batch = learner_of(qwen2, qwen3, mesh, layout), sampled_batch()
    batch.inputs = batch.tokens.where(torch.arange(len(batch.tokens)) % 7 > 0, 3)  # as a chat template may rewrite them
    batch.inputs = batch.inputs.where(batch.mask > 0, batch.tokens)
    rank_batch = learner.annotate(scatter(learner, batch))
    batch.ref_logprobs = collected(learner, rank_batch, rank_batch.batch.ref_logprobs)
    model = AutoModelForCausalLM.from_pretrained(qwen3, dtype=torch.float64)
    for i, prompt in enumerate(batch.teacher_prompts):
        sequence, start = batch.between(i, i + 1), int(batch.prompt_lengths[i])
        if prompt is None:
            assert not sequence.ref_logprobs.any()
            continue
        read = torch.cat([torch.from_numpy(prompt).long(), sequence.inputs[start:]])
        logprobs = (model(read[None]).logits[0, len(prompt) - 1 : -1] / 0.8).log_softmax(-1)
        expected = logprobs.gather(1, sequence.tokens[start:, None])[:, 0] * sequence.mask[start:]
        assert (sequence.ref_logprobs[start:] - expected).abs().max() < 1e-4


def test_equal_teacher_prompts_are_computed_once_and_none_is_not_computed(qwen2, mesh, monkeypatch):
    learner, batch, computed = learner_of(qwen2, qwen2, mesh, Layout(tokens=1000)), sampled_batch(), []
    batch = batch.select(torch.tensor([0, 2, 3, 4, 6, 7]))  # of two groups: a shared prompt, an own one, and none
    batch.mask = torch.cat(
        [torch.arange(n) >= p for n, p in zip(batch.lengths, batch.prompt_lengths, strict=True)]
    ).float()
    shared = batch.teacher_prompts[3]
    batch.teacher_prompts = [shared, shared.copy(), None, shared, batch.teacher_prompts[4], None]
    run_pass = learner_module.run_pass

    def counting(mesh, chunks, micros, *arguments, **options):
        computed.append(sum(int((micro.computed >= 0).sum()) for micro in micros))
        return run_pass(mesh, chunks, micros, *arguments, **options)

    monkeypatch.setattr(learner_module, "run_pass", counting)
    learner.reference_logprobs(scatter(learner, batch))
    prompts = len(shared) - 1 + len(batch.teacher_prompts[4]) - 1
    assert computed == [prompts + int(batch.response_tokens[batch.has_teacher_prompt].sum())]


@pytest.mark.parametrize(
    "fields",
    [
        {"kl_in": "advantage"},
        {"kl_in": "reward"},
        *({"kl_estimator": estimator} for estimator in ("k1", "k3", "k3_ratio")),
        {"ratio": "sequence"},  # whose loss is not computed in the head
    ],
    ids=str,
)
def test_a_sample_without_a_teacher_prompt_has_no_kl_term(qwen2, qwen3, mesh, fields):
    learner, batch = learner_of(qwen2, qwen3, mesh), sampled_batch()
    common = {"aggregation": "seq_mean_token_sum", "ratio": fields.get("ratio", "token")}
    with_kl, plain = Recipe(**common | fields, kl_coef=0.5, teacher_prompt="opsd"), Recipe(**common)
    taught, others = (batch.select((batch.has_teacher_prompt == has).nonzero().flatten()) for has in (True, False))
    of_taught = gradient(learner, with_kl, taught)
    expected = (len(taught) * of_taught + len(others) * gradient(learner, plain, others)) / len(batch)
    assert relative(gradient(learner, with_kl, batch), expected) < 1e-5
    assert relative(gradient(learner, plain, taught), of_taught) > 0.01


def test_the_measured_kl_is_that_of_the_samples_with_a_teacher_prompt(qwen2, qwen3, mesh):
    learner, batch = learner_of(qwen2, qwen3, mesh), sampled_batch()

    def metrics(sequences):
        minibatch = only_update(
            learner, learner.annotate(scatter(learner, batch.select(sequences.nonzero().flatten())))
        )
        return update_metrics(OPSD, [learner.update(minibatch, 0, max_norm=0.0)], mesh)

    taught = batch.has_teacher_prompt
    assert metrics(taught | True)["policy/kl_k1"] == pytest.approx(metrics(taught)["policy/kl_k1"], rel=1e-5)
    assert "policy/kl_k1" not in metrics(~taught)
