"""A loss that is a sum over tokens, and its gradients, from hidden states in one pass over the logits: three GEMMs.

A tile holds whole rows of this rank's logits. Once the ranks have merged its statistics, its tokens' losses are known,
and so is the tile's gradient. The logits are computed in the blocks of `linear_logprob`, so both give the same bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.linear import VocabularySlice, add_product, cuts, linear_logits, spread
from megarl.ops.sampling_masks import Bitmasks, Entries, Mask, masking
from megarl.ops.transfer import upload
from megarl.ops.tuning import tile, whole_rows

TileLoss = Callable[[Tensor, Tensor, slice], Tensor]  # (log-probs, entropies, which of the kept tokens) -> their sum


def linear_loss(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    loss: TileLoss,
    *,
    scale: Tensor | None = None,
    keep: Tensor | None = None,
    tp_group: dist.ProcessGroup | None = None,
    vocab_size: int | None = None,
    temperature: float = 1.0,
    logits_dtype: torch.dtype = torch.float32,
    support: tuple[Tensor, Tensor] | None = None,
    allowed: tuple[Tensor, Tensor] | None = None,
    soft_cap: float | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the results of `linear_logprob`, without gradients, and the differentiable sum of `loss` over all tiles.

    If `weight.main_grad` exists, this call, not the backward pass, adds the weight's gradient to it. So exactly one
    backward pass must follow, and it fails if the gradient that reaches the sum isn't `scale`.

    Args:
        loss: a torch function in which no token affects another's gradient; the same on all ranks of the group.
        scale: f32[], the factor by which the sum will be multiplied before its backward pass; None: 1.

    The other arguments are those of `linear_logprob`.
    """
    assert torch.is_grad_enabled(), "without a backward pass, use linear_logprob"
    slice_, device = VocabularySlice(len(weight), tp_group, vocab_size), hidden.device
    height, width = tile("forward", device)
    entries = support and Entries(support, keep, slice_.start, slice_.valid)
    mask = masking(entries, allowed and Bitmasks(allowed, keep, slice_.start, device), height, width, device)
    rows = torch.arange(len(hidden), device="cpu") if keep is None else keep.nonzero().flatten()
    count = len(rows)
    rows = upload(torch.cat([rows, rows.new_zeros(-count % height)]), device)  # all blocks have the same height
    chosen, ids = hidden.detach()[rows].contiguous(), targets[rows]

    most = whole_rows(len(weight), height, tile("loss", device))  # the same on all ranks
    logits = _Tile(min(most, len(rows)), weight.detach(), slice_, logits_dtype, 1.0 / temperature, soft_cap)
    scale = torch.ones((), dtype=logits.exact, device=device) if scale is None else scale
    of_weight = main_grad = getattr(weight, "main_grad", None) if weight.requires_grad else None
    if main_grad is None and weight.requires_grad:
        of_weight = torch.zeros(weight.shape, dtype=logits.exact, device=device)
    found = [(torch.empty(0, dtype=logits.exact, device=device),) * 3]
    for cut in cuts(count, most):
        stats = logits.fill(chosen, ids, cut, mask)
        logprob, entropy, log_s = logits.ops.normalise(stats, logits.inv_temperature)
        leaves = logprob.detach().requires_grad_(), entropy.detach().requires_grad_()
        value = loss(*leaves, cut)
        by_logprob, by_entropy = torch.autograd.grad(value, leaves, scale, allow_unused=True)
        by_logprob = torch.zeros_like(logprob) if by_logprob is None else by_logprob
        of_tokens = ids[cut], stats[:, 0].contiguous(), log_s, entropy, by_logprob, by_entropy
        logits.backward(of_tokens, chosen[cut], of_weight)
        found.append((logprob, entropy, value.detach()[None]))

    logprobs, entropies, losses = zip(*found, strict=True)
    rows, returned = rows[:count], of_weight if main_grad is None else None
    total = _WithGradients.apply(hidden, weight, torch.cat(losses), (scale, rows, slice_.sum(chosen[:count]), returned))
    both = spread(torch.cat(logprobs + entropies).view(2, count).t(), rows, len(hidden))
    return both[:, 0], both[:, 1], total


class _Tile:
    """Whole rows of this rank's logits, which their gradient replaces, in the weight's type.

    A narrower gradient starts `lead` numbers before the logits, and overwrites only logits that have been read.
    """

    def __init__(
        self,
        rows: int,
        weight: Tensor,
        slice_: VocabularySlice,
        dtype: torch.dtype,
        inv_temperature: float,
        soft_cap: float | None = None,
    ) -> None:
        self.weight, self.slice, self.inv_temperature, self.soft_cap = weight, slice_, inv_temperature, soft_cap
        dtype = torch.promote_types(dtype, weight.dtype)
        self.ops, self.exact = implementation(weight), torch.promote_types(dtype, torch.float32)
        self.height, self.width = tile("forward", weight.device)
        # cuBLAS chooses its kernel by the alignment of rows too, so they are aligned as those of `linear_logprob`.
        unit = 128 if slice_.valid >= self.width else 16
        self.lead = lead = 0 if dtype == weight.dtype else _aligned(slice_.valid / 30, unit)  # enough for four steps
        space = torch.empty(rows, lead + _aligned(max(slice_.valid, 1), unit), dtype=dtype, device=weight.device)
        self.logits, self.grad = space[:, lead:], space.view(weight.dtype)

    def fill(self, hidden: Tensor, ids: Tensor, cut: slice, mask: Mask) -> Tensor:
        """Compute the logits of the rows `cut`; return f[rows, 4], their statistics over the whole vocabulary."""
        columns, stats = list(cuts(self.slice.valid, self.width)) or [slice(0, 0)], []
        for column in columns:
            for first in range(cut.start, cut.stop, self.height):
                rows, space = slice(first, first + self.height), self.logits[first - cut.start :, column]
                block = mask(linear_logits(hidden[rows], self.weight[column], space), first, column.start)
                start = self.slice.start + column.start
                found = self.ops.logit_stats(block, ids[rows], start, self.inv_temperature, soft_cap=self.soft_cap)
                stats.append(found[: cut.stop - first])
        own = self.ops.merge_stats(torch.cat(stats).view(len(columns), -1, 4), self.inv_temperature)
        return self.slice.merge(own, self.inv_temperature)

    def backward(self, of_tokens: tuple[Tensor | None, ...], hidden: Tensor, of_weight: Tensor | None) -> None:
        """Add to the weight's gradient, and overwrite the tile's hidden states with this rank's part of theirs.

        `of_tokens`: the per-token arguments of `logit_grad`.
        """
        logits, grad, valid = self.logits[: len(hidden)], self.grad[: len(hidden)], self.slice.valid
        for column in self._steps():
            start, out = self.slice.start + column.start, grad[:, column]
            self.ops.logit_grad(logits[:, column], *of_tokens, start, self.inv_temperature, out, soft_cap=self.soft_cap)
        _, width = tile("backward", hidden.device)
        if hidden.is_cuda and hidden.dtype != self.exact:  # tensor cores take whole rows, but for an unaligned rest
            width = max(valid // 16 * 16, width)
        of_hidden = (torch.empty_like if valid else torch.zeros_like)(hidden, dtype=self.exact)
        for column in cuts(valid, width):
            if column.start:
                add_product(of_hidden, grad[:, column], self.weight[column])
            else:
                linear_logits(grad[:, column], self.weight[column].t(), of_hidden)
            if of_weight is not None:
                add_product(of_weight[column], grad[:, column].t(), hidden)
        hidden.copy_(of_hidden)

    def _steps(self) -> Iterator[slice]:
        """Yield the columns of each launch of `logit_grad`. A narrower gradient must end before the logits that the
        launch reads, so its steps double. On CPUs they also stay within the cache."""
        done, valid = 0, self.slice.valid
        while done < valid:
            end = min(2 * (self.lead + done), valid) if self.lead else valid
            end = end if self.weight.is_cuda else min(end, done + self.width)
            yield slice(done, end)
            done = end


class _WithGradients(torch.autograd.Function):
    """The sum of the losses, whose gradients are known. The weight is an input also where its main_grad has the
    gradient already: Megatron's hook on it starts the reduction."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, losses: Tensor, known: tuple[Any, ...]) -> Tensor:
        ctx.known, ctx.length = known, len(hidden)
        return losses.sum()

    @staticmethod
    def backward(ctx: Any, by_total: Tensor) -> tuple[Tensor | None, ...]:
        assert ctx.known, "linear_loss allows one backward pass"
        (scale, rows, of_hidden, of_weight), ctx.known = ctx.known, None
        torch._assert_async(by_total == scale, "linear_loss computed its gradients for another scale of the loss")
        return spread(of_hidden, rows, ctx.length), of_weight, None, None


def _aligned(numbers: float, unit: int) -> int:
    return int(-(-numbers // unit)) * unit
