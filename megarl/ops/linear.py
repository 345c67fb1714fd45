"""Log-probs and entropies from hidden states and the output layer's weight, with one tile of logits at a time.

Every rank of the tensor-parallel group reduces its slice of the vocabulary to four numbers per token (`logit_stats`);
one all-gather and a merge in rank order make the result bitwise the same on all ranks. The backward pass computes the
tiles again, so nothing of the logits' size is kept. `linear_loss.py` saves that GEMM where the loss allows it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.reference import soft_cap_slope, soft_capped
from megarl.ops.sampling_masks import Bitmasks, Entries, masking
from megarl.ops.transfer import upload
from megarl.ops.tuning import tile


def linear_logprob(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    keep: Tensor | None = None,
    tp_group: dist.ProcessGroup | None = None,
    vocab_size: int | None = None,
    temperature: float = 1.0,
    logits_dtype: torch.dtype = torch.float32,
    support: tuple[Tensor, Tensor] | None = None,
    allowed: tuple[Tensor, Tensor] | None = None,
    soft_cap: float | None = None,
) -> tuple[Tensor, Tensor]:
    """Return (log-probs, entropies), each f32[T], in nats, of softmax(hidden @ weight.T / temperature).

    If `weight.main_grad` exists (Megatron's, float32), every backward pass adds the weight's gradient to it, whichever
    gradients were asked for, and doesn't return it. The hidden states' gradient is summed over the tensor-parallel
    group. Both are products with the logits' gradient, which is rounded to the hidden states' type.

    Args:
        hidden: [T, H], the same on all ranks of the group.
        weight: [V/tp, H], this rank's rows of the output layer, of the hidden states' type.
        targets: i64[T], global token ids.
        keep: bool[T], here or on the CPU; where it is False, both results are 0 and nothing is computed.
        tp_group: the tensor-parallel group; None: the weight is whole.
        vocab_size: rows of the weight at or beyond it are padding and hold no probability. Default: none are.
        temperature: applied here and nowhere else in the trainer.
        logits_dtype: type to which the logits are rounded. float32 keeps them as exact as the products, whatever the
            weights' type; bfloat16 is faster and costs a few hundredths of a nat.
        support: sampling masks, as i64[N] rows and i64[N] global token ids, on the CPU. A row's distribution is
            renormalised over its ids, which include its target. `keep` must then be on the CPU too.
        allowed: grammar masks, likewise: i64[T] rows of a u8[M, V / 8] with a bit for each token id, whose first row
            allows all. With `support`, which lies within them, they are not needed.
        soft_cap: the logits become soft_cap * tanh(logits / soft_cap), before temperature and masks apply.

    All products of the forward pass have the same shape. So a token's log-prob does not depend on the other tokens, if
    the matrix product computes the same bits for a row wherever it stands.
    """
    return listed_logprobs(
        hidden,
        weight,
        targets,
        keep=keep,
        tp_group=tp_group,
        vocab_size=vocab_size,
        temperature=temperature,
        logits_dtype=logits_dtype,
        support=support,
        allowed=allowed,
        soft_cap=soft_cap,
    )[:2]


def listed_logprobs(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    keep: Tensor | None,
    tp_group: dist.ProcessGroup | None,
    vocab_size: int | None,
    temperature: float,
    logits_dtype: torch.dtype,
    support: tuple[Tensor, Tensor] | None = None,
    listed: Tensor | None = None,
    allowed: tuple[Tensor, Tensor] | None = None,
    soft_cap: float | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the results of `linear_logprob`, and f32[T, K], the log-probs of the `listed` tokens of each row.

    `listed`: i64[T, K], global token ids, on the CPU as `keep` must then be; None: K is 0.
    """
    slice_, count = VocabularySlice(len(weight), tp_group, vocab_size), 0 if listed is None else listed.size(1)
    own = keep, slice_.start, slice_.valid
    masks = support and Entries(support, *own), allowed and Bitmasks(allowed, keep, slice_.start, hidden.device)
    wanted = (
        None
        if listed is None
        else Entries((torch.arange(len(listed)).repeat_interleave(count), listed.flatten()), *own)
    )
    logprob, entropy, above = _LinearLogprob.apply(
        hidden, weight, targets, keep, slice_, (1.0 / temperature, soft_cap), logits_dtype, masks, wanted, count
    )
    return logprob, entropy, logprob[:, None] + above if count else above


class VocabularySlice:
    """The columns of the vocabulary that this rank holds: global ids start .. start + valid, then padding."""

    def __init__(self, columns: int, tp_group: dist.ProcessGroup | None, vocab_size: int | None) -> None:
        rank, size = (dist.get_rank(tp_group), dist.get_world_size(tp_group)) if tp_group is not None else (0, 1)
        self.group, self.size, self.start = tp_group, size, rank * columns
        self.valid = columns if vocab_size is None else max(0, min(columns, vocab_size - self.start))

    def merge(self, stats: Tensor, inv_temperature: float) -> Tensor:
        """f[T, 4]: the statistics of the whole vocabulary, from this rank's f[T, 4]; bitwise the same on all ranks."""
        gathered = stats[None]
        if self.size > 1:
            gathered = stats.new_empty(self.size, *stats.shape)
            dist.all_gather(list(gathered), stats.contiguous(), group=self.group)
        return implementation(stats).merge_stats(gathered, inv_temperature)

    def sum(self, values: Tensor) -> Tensor:
        """Sum the values over the ranks, in place."""
        if self.size > 1:
            dist.all_reduce(values, group=self.group)
        return values


class _LinearLogprob(torch.autograd.Function):
    """Its third result, the listed tokens' log-probs less the target's, is linear in the capped logits."""

    @staticmethod
    def forward(ctx: Any, hidden, weight, targets, keep, slice_, scaling, logits_dtype, masks, listed, count):  # type: ignore[no-untyped-def]
        inv_temperature, soft_cap = scaling
        rows = None if keep is None else upload(keep.nonzero().flatten(), hidden.device)
        chosen, ids = _at(hidden, rows), _at(targets, rows)
        logits_dtype = torch.promote_types(logits_dtype, hidden.dtype)
        exact = torch.promote_types(logits_dtype, torch.float32)

        ops = implementation(hidden)
        height, width = tile("forward", hidden.device)
        columns = list(cuts(slice_.valid, width)) or [slice(0, 0)]
        stats = torch.empty(len(columns), len(chosen), 4, dtype=exact, device=hidden.device)
        space = _space(height, min(width, slice_.valid), logits_dtype, hidden.device)
        mask = masking(masks[0], masks[1], height, width, hidden.device)
        find = listed and listed.of_tiles(height, width, hidden.device)
        above = stats.new_zeros(len(hidden), count)
        for cut in cuts(len(chosen), height):
            part, wanted, found = _padded(chosen[cut], height), _padded(ids[cut], height), []
            for column in columns:
                logits = mask(linear_logits(part, weight[column], space), cut.start, column.start)
                start = slice_.start + column.start
                found.append(ops.logit_stats(logits, wanted, start, inv_temperature, soft_cap=soft_cap))
                if find:
                    index, numbers = find(cut.start, column.start)
                    above.view(-1)[numbers] = soft_capped(logits[index], soft_cap).to(exact)
            stats[:, cut] = torch.stack(found)[:, : cut.stop - cut.start]
        merged = slice_.merge(ops.merge_stats(stats, inv_temperature), inv_temperature)
        logprob, entropy, log_s = ops.normalise(merged, inv_temperature)
        if find:  # a log-prob is (logit - the largest) / temperature - log_s
            of_rows = (_at(slice_.sum(above), rows) - merged[:, :1]) * inv_temperature - (log_s + logprob)[:, None]
            above = spread(of_rows, rows, len(hidden))

        ctx.listed, ctx.soft_cap = listed, soft_cap
        ctx.save_for_backward(hidden, weight, ids, rows, merged[:, 0].clone(), log_s, entropy)
        ctx.slice, ctx.inv_temperature, ctx.logits_dtype, ctx.masks = slice_, inv_temperature, logits_dtype, masks
        ctx.set_materialize_grads(False)
        return *(spread(value, rows, len(hidden)) for value in (logprob, entropy)), above

    @staticmethod
    def backward(ctx: Any, by_logprob, by_entropy, by_above):  # type: ignore[no-untyped-def]
        hidden, weight, ids, rows, m, log_s, entropy = ctx.saved_tensors
        chosen = _at(hidden, rows)
        by_logprob = torch.zeros_like(log_s) if by_logprob is None else _at(by_logprob, rows)
        by_entropy = None if by_entropy is None else _at(by_entropy, rows)
        of_hidden = torch.zeros(chosen.shape, dtype=log_s.dtype, device=hidden.device)
        of_weight = main_grad = getattr(weight, "main_grad", None) if ctx.needs_input_grad[1] else None
        if main_grad is None and ctx.needs_input_grad[1]:
            of_weight = torch.zeros(weight.shape, dtype=log_s.dtype, device=weight.device)

        ops, slice_ = implementation(hidden), ctx.slice
        height, width = tile("backward", hidden.device)
        space = _space(min(height, len(chosen)), min(width, slice_.valid), ctx.logits_dtype, hidden.device)
        # The products of the backward pass take the logits' gradient in the hidden states' type.
        out_space = space if space.dtype == hidden.dtype else torch.empty_like(space, dtype=hidden.dtype)
        mask = masking(ctx.masks[0], ctx.masks[1], height, width, hidden.device)
        find = by_above is not None and ctx.listed and ctx.listed.of_tiles(height, width, hidden.device)
        if find:
            by_logits = (by_above * ctx.inv_temperature).flatten()
            by_target = -_at(by_above, rows).sum(1) * ctx.inv_temperature
        for column in cuts(slice_.valid, width):
            for cut in cuts(len(chosen), height):
                part, of_tokens = chosen[cut], (x[cut] for x in (m, log_s, entropy, by_logprob))
                logits = mask(linear_logits(part, weight[column], space), cut.start, column.start)
                if find:  # first, as the gradient may overwrite the logits
                    index, numbers = find(cut.start, column.start)
                    of_listed = by_logits[numbers] * soft_cap_slope(logits[index], ctx.soft_cap)
                    place = ids[cut] - slice_.start - column.start
                    of_target = by_target[cut] * ((place >= 0) & (place < logits.size(1)))
                    place = place.clamp(0, logits.size(1) - 1)[:, None]
                    of_target = of_target[:, None] * soft_cap_slope(logits.gather(1, place), ctx.soft_cap)
                grad = ops.logit_grad(
                    logits,
                    ids[cut],
                    *of_tokens,
                    None if by_entropy is None else by_entropy[cut],
                    slice_.start + column.start,
                    ctx.inv_temperature,
                    out_space[: len(logits), : logits.size(1)],
                    soft_cap=ctx.soft_cap,
                )
                if find:
                    grad.index_put_(index, of_listed.to(grad.dtype), accumulate=True)
                    grad.scatter_add_(1, place, of_target.to(grad.dtype))
                add_product(of_hidden[cut], grad, weight[column])
                if of_weight is not None:
                    add_product(of_weight[column], grad.t(), part)
        of_hidden = slice_.sum(of_hidden.to(hidden.dtype))
        returned = of_weight.to(weight.dtype) if main_grad is None and of_weight is not None else None
        return spread(of_hidden, rows, len(hidden)), returned, *[None] * 8


def cuts(length: int, size: int) -> Iterator[slice]:
    return (slice(start, min(start + size, length)) for start in range(0, length, size))


def _space(height: int, width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return room for a tile, with rows of a multiple of 16 numbers, so that Triton doesn't split its loads."""
    return torch.empty(height, -(-width // 16) * 16, dtype=dtype, device=device)


def _padded(rows: Tensor, height: int) -> Tensor:
    return rows if len(rows) == height else torch.cat([rows, rows.new_zeros(height - len(rows), *rows.shape[1:])])


def _at(values: Tensor, rows: Tensor | None) -> Tensor:
    return values if rows is None else values[rows]


def spread(values: Tensor, rows: Tensor | None, length: int) -> Tensor:
    """Return a tensor with the values at these rows and 0 elsewhere."""
    return values if rows is None else values.new_zeros(length, *values.shape[1:]).index_copy_(0, rows, values)


def linear_logits(hidden: Tensor, weight: Tensor, space: Tensor) -> Tensor:
    """Return hidden @ weight.T, written to the corner of `space` in its type, without rounding in between."""
    out = space[: len(hidden), : len(weight)]
    if hidden.dtype == out.dtype:
        return torch.mm(hidden, weight.t(), out=out)
    if hidden.is_cuda:
        return torch.mm(hidden, weight.t(), out_dtype=out.dtype, out=out)
    return torch.mm(hidden.to(out.dtype), weight.t().to(out.dtype), out=out)


def add_product(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add left @ right to `total`, summed in the total's type."""
    if left.dtype == total.dtype:
        total.addmm_(left, right)
    elif left.is_cuda:
        torch.addmm(total, left, right, out_dtype=total.dtype, out=total)
    else:
        total.addmm_(left.to(total.dtype), right.to(total.dtype))
