"""The loss in one pass: its work, its memory, and its contract with autograd. test_linear.py compares with float64."""

import pytest
import torch
from test_linear import ROWS, VOCABULARY, WIDTH, make, peak_bytes
from torch.profiler import ProfilerActivity, profile

from megarl.ops import reference, tuning
from megarl.ops.linear import linear_logprob
from megarl.ops.linear_loss import linear_loss


def squares(logprobs, entropy, rows=None):
    return (logprobs**2).sum()


def trained(*shape, **more):
    hidden, weight, targets = make(*shape, **more)
    weight.main_grad = torch.ones(weight.shape)
    return hidden.requires_grad_(), weight.requires_grad_(), targets


@pytest.mark.parametrize("logits", [torch.float32, torch.bfloat16])
def test_a_bfloat16_gradient_takes_the_place_of_the_logits(ops, logits, monkeypatch):
    for tiles in tuning.TILES.values():
        tiles |= {"forward": (2, 1024), "backward": (2, 500), "loss": (2, 1024)}
    for options in tuning.KERNELS.values():
        options["logit_stats"]["BLOCK_V"] = options["logit_grad"]["BLOCK_V"] = 256
    logit_grad = ops.logit_grad

    def without_a_race(x, *arguments, **options):
        out = arguments[-1]
        assert out.dtype == x.dtype or out[0, -1].data_ptr() < x.data_ptr(), "a GPU's programs run in any order"
        return logit_grad(x, *arguments, **options)

    one, two = (trained(3, WIDTH, 1001, dtype=torch.bfloat16) for _ in range(2))
    squares(*(expected := linear_logprob(*two, logits_dtype=logits))).backward()
    monkeypatch.setattr(ops, "logit_grad", without_a_race)
    *found, total = linear_loss(*one, squares, logits_dtype=logits)
    total.backward()
    assert all(map(torch.equal, found, expected, strict=False)) and one[1].grad is None
    torch.testing.assert_close(one[0].grad, two[0].grad)
    torch.testing.assert_close(one[1].main_grad, two[1].main_grad)


@pytest.mark.parametrize(("is_trained", "gemms"), [(True, 3), (False, 2)])
def test_the_logits_are_computed_once(on_cpu, is_trained, gemms):
    hidden, weight, targets = trained(48)
    with profile(activities=[ProfilerActivity.CPU], record_shapes=True) as events:
        linear_loss(hidden, weight.requires_grad_(is_trained), targets, squares)[2].backward()
    first = {"aten::mm": 0, "aten::addmm_": 1}
    shapes = [event.input_shapes[first[event.name] :] for event in events.events() if event.name in first]
    assert sum(a[0] * a[1] * b[1] for a, b, *_ in shapes) == gemms * 48 * WIDTH * VOCABULARY
    assert (weight.main_grad != 1).any() == is_trained


def test_memory_holds_one_tile_however_many_tokens_there_are(on_cpu):
    tuning.TILES["cpu"] |= {"forward": (16, 1024), "backward": (16, 1024), "loss": (32, 8192)}
    given = trained(256, 8, 8192, dtype=torch.bfloat16)
    assert 1 < peak_bytes(lambda: linear_loss(*given, squares)[2].backward()) / (32 * 8192 * 4) < 1.5


def test_a_backward_pass_that_the_written_gradients_do_not_match_fails(on_cpu):
    with pytest.raises(RuntimeError, match="another scale"):
        (linear_loss(*trained(), squares)[2] / ROWS).backward()
    total = 4 * linear_loss(*trained(), squares, scale=torch.tensor(4.0))[2]
    total.backward(retain_graph=True)
    with pytest.raises(AssertionError, match="one backward pass"):
        total.backward()


def test_many_blocks_merge_to_the_same_bits_in_tiles_of_any_height(on_cpu):
    stats = torch.rand(38, 300, 4, generator=torch.Generator().manual_seed(0))
    parts = [reference.merge_stats(part.contiguous(), 1.0) for part in stats.split([1, 43, 256], 1)]
    assert torch.equal(torch.cat(parts), reference.merge_stats(stats, 1.0))
