"""The trial of SFT's and DPO's micro-batch runs no pass that doesn't fit, and longer rows fit by recomputation."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from dealing import only_update
from layout_ranks import Layout, config_for, gradients_of, make_batch

from megarl.config import load_config
from megarl.learner.checks import memory_trial
from megarl.learner.learner import Learner
from megarl.learner.recomputation import can_begin_to_recompute
from megarl.learner.scatter import scatter
from megarl.loop import offline_sizes
from megarl.models.family import architecture, read_hf_config
from megarl.recipes.recipe import RECIPES
from megarl.runtime.memory import GIB

BYTES_PER_TOKEN = 2**22
SAVING = 4  # by recomputation


@pytest.fixture
def settle(monkeypatch):
    """Settle the sizes on a GPU with room for so many tokens, which no pass may exceed."""

    def run(room_in_tokens, *settings, longest=16384, job="sft"):
        room = room_in_tokens * BYTES_PER_TOKEN + GIB

        def peak_bytes(learner, tokens, sequence):
            peak = tokens * BYTES_PER_TOKEN // (SAVING if learner.recompute_above == 0 else 1)
            assert peak <= room - GIB
            return peak

        monkeypatch.setattr(offline_sizes, "token_limits", lambda *_: SimpleNamespace(sequence=longest))
        monkeypatch.setattr(memory_trial, "_peak_bytes", peak_bytes)
        monkeypatch.setattr(memory_trial, "has_room_for", lambda size: size <= room)
        monkeypatch.setattr(memory_trial, "trial_learner", nullcontext)
        config = load_config("quickstart", ["learner={}", *settings]).with_settings(run={"job": job})
        mesh = SimpleNamespace(device=SimpleNamespace(type="cuda"), gather=lambda value: [value])
        arch = architecture(read_hf_config(config.model.path))
        learner = SimpleNamespace(config=config, mesh=mesh, arch=arch, recompute_above=None)
        return offline_sizes.settle_micro_batch(learner), learner

    return run


def lines_of(sizes):
    lines = []
    sizes.announce(lines.append)
    return lines


@pytest.mark.parametrize("room_in_tokens", [2500, 3500, 7000, 100_000])
def test_no_pass_exceeds_the_memory(settle, room_in_tokens):
    sizes, learner = settle(room_in_tokens)
    assert learner.micro_batch_tokens == sizes.micro_batch
    assert min(room_in_tokens * 0.6, 16384) <= sizes.micro_batch <= room_in_tokens
    assert min(SAVING * room_in_tokens * 0.6, 16384) <= sizes.fitting_row <= SAVING * room_in_tokens


def test_longer_rows_recompute_and_need_no_warning(settle):
    sizes, learner = settle(7000)
    assert learner.recompute_above == sizes.micro_batch
    [line] = lines_of(sizes)
    assert line.endswith("a longer row recomputes activations")


@pytest.mark.parametrize(("job", "recomputes"), [("sft", False), ("dpo", True)])
def test_a_pair_may_be_twice_as_long_as_a_sequence(settle, job, recomputes):
    sizes, learner = settle(7000, longest=4096, job=job)
    assert (learner.recompute_above is not None) == recomputes
    assert len(lines_of(sizes)) == 1


def test_a_padded_pair_may_be_longer_than_any_micro_batch(settle):
    sizes, learner = settle(20_000, "learner.packing=false", "learner.share_prompts=false", job="dpo")
    assert (learner.recompute_above, sizes.fitting_row) == (16384, 32768)


@pytest.mark.parametrize(
    ("room_in_tokens", "recompute", "remedy"), [(2500, "none", "megarl plan"), (7000, "selective", "recompute=full")]
)
def test_rows_that_may_still_not_fit_are_warned_of(settle, room_in_tokens, recompute, remedy):
    sizes, _ = settle(room_in_tokens, f"learner.recompute={recompute}")
    assert lines_of(sizes)[1].endswith(f"{remedy}, or start a run with data.max_sequence_tokens={sizes.fitting_row}")


def test_a_model_that_would_lose_gradients_never_recomputes(gemma4_e, gemma4_text):
    allowed = [
        can_begin_to_recompute(config_for(str(model), Layout()), architecture(read_hf_config(model)))
        for model in (gemma4_e, gemma4_text)
    ]
    assert allowed == [False, True]


@pytest.mark.parametrize("family", ["qwen2", "qwen3_moe", "qwen3_5_text", "nemotron_h"])
def test_only_an_update_with_a_longer_micro_batch_recomputes_and_its_gradient_is_the_same(request, mesh, family):
    model, recipe = request.getfixturevalue(family), RECIPES["reinforce"]
    learner = Learner(config_for(str(model), Layout()), recipe, read_hf_config(model), mesh, shard_optimizer=False)
    minibatch = only_update(learner, scatter(learner, make_batch(recipe)))
    calls = []
    learner.policy.module.chunks[0].decoder.layers[0].register_forward_hook(lambda *_: calls.append(None))

    def calls_and_gradients(recompute_above):
        calls.clear()
        learner.recompute_above = recompute_above
        learner.backward(minibatch)
        return len(calls), {name: one.clone() for name, one in gradients_of(learner.policy, learner).items()}

    recomputed_calls, recomputed = calls_and_gradients(8)
    plain_calls, plain = calls_and_gradients(learner.micro_batch_tokens)
    assert plain_calls == len(minibatch.micro_batches) and recomputed_calls == 2 * plain_calls
    torch.testing.assert_close(recomputed, plain)
