"""Log-probs and entropies from hidden states and the output layer's weight, with one tile of logits at a time.

Every rank of the tensor-parallel group reduces its slice of the vocabulary to four numbers per token (`logit_stats`);
one all-gather and a merge in rank order make the result bitwise the same on all ranks. The backward pass computes the
tiles again, so no tensor of the logits' size is kept. `linear_loss.py` saves this extra GEMM where the loss allows it.
"""

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.reference import soft_cap_slope, soft_capped
from megarl.ops.sampling_masks import Bitmasks, Entries, KeptRows, SamplingMasks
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
    """Return (the targets' log-probs, entropies), each f32[T], in nats, of softmax(hidden @ weight.T / temperature).

    Both results are differentiable, and only one tile of the logits exists at a time. If `weight.main_grad` exists
    (Megatron's float32 buffer), every backward pass adds the weight's gradient to that buffer instead of returning it,
    whichever gradients were asked for. The hidden states' gradient is summed over the tensor-parallel group. Both
    gradients are GEMMs with the logits' gradient, which is first rounded to the hidden states' dtype.

    Args:
        hidden: [T, H], the same on all ranks of the group.
        weight: [V/tp, H], this rank's rows of the output layer, in the hidden states' dtype.
        targets: i64[T], global token ids.
        keep: bool[T], on the device or the CPU; where it is False, both results are 0 and nothing is computed.
        tp_group: the tensor-parallel group; None if the weight is not sharded.
        vocab_size: token ids from this size on are padding and get no probability. Default: there is no padding.
        temperature: applied here and nowhere else in the trainer.
        logits_dtype: the dtype to which the logits are rounded. float32 keeps them as exact as the GEMM, whatever the
            weight's dtype; bfloat16 is faster and costs a few hundredths of a nat.
        support: sampling masks, as i64[N] rows and i64[N] global token ids, on the CPU, in the order of the rows. A
            row's log-prob is renormalised over its ids, which include its target. Its entropy is not, so that a bonus
            can raise a token that was cut. `keep` must then be on the CPU too.
        allowed: grammar masks, which renormalise both results, on the CPU too: i64[T] row indices and a table
            u8[M, V / 8] with a bit for each token id. The table's first row allows all ids.
        soft_cap: the logits become soft_cap * tanh(logits / soft_cap), before temperature and masks apply.

    All GEMMs of the forward pass have the same shape. So a token's log-prob does not depend on the other tokens, as
    long as the GEMM computes the same bits for a row at any position.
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
    entropy_of_kept: bool = False,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return (the targets' log-probs f32[T], entropies f32[T], the log-probs of each row's `listed` tokens f32[T, K]).

    The distribution is softmax(hidden @ weight.T / temperature), and all results are differentiable. `listed` holds
    global token ids, i64[T, K], on the CPU, and `keep` must then be on the CPU too. Without `listed`, K is 0. Listed
    log-probs are renormalised over `support` like the targets', so only those inside it have a meaning. With
    `entropy_of_kept`, the entropies too are renormalised, and have no gradient. The other arguments are those of
    `linear_logprob`.
    """
    shard = VocabularySlice(len(weight), tp_group, vocab_size)
    listed_count = 0 if listed is None else listed.size(1)
    sampling_masks = Entries(support, keep, shard.start, shard.valid) if support else None
    grammar_masks = Bitmasks(allowed, keep, shard.start, hidden.device) if allowed else None
    listed_entries = None
    if listed is not None:
        listed_rows = torch.arange(len(listed)).repeat_interleave(listed_count)
        listed_entries = Entries((listed_rows, listed.flatten()), keep, shard.start, shard.valid)
    scaling = (1.0 / temperature, soft_cap)
    masks = (sampling_masks, grammar_masks)
    logprob, entropy, kept_entropy, of_listed = _LinearLogprob.apply(
        hidden, weight, targets, keep, shard, scaling, logits_dtype, masks, listed_entries, listed_count
    )
    if entropy_of_kept:
        entropy = kept_entropy
    return logprob, entropy, of_listed


class VocabularySlice:
    """This tensor-parallel rank's shard of the vocabulary: `valid` global token ids from `start` on, then padding."""

    def __init__(self, columns: int, tp_group: dist.ProcessGroup | None, vocab_size: int | None) -> None:
        """Locate this rank's shard, if each rank has `columns` token ids and those from `vocab_size` on are padding."""
        rank = 0 if tp_group is None else dist.get_rank(tp_group)
        self.group = tp_group
        self.size = 1 if tp_group is None else dist.get_world_size(tp_group)  # the number of ranks
        self.start = rank * columns
        self.valid = columns if vocab_size is None else max(0, min(columns, vocab_size - self.start))

    def merge(self, stats: Tensor, inv_temperature: float) -> Tensor:
        """All-gather the tensor-parallel ranks' softmax statistics, f[T, 4], and return those of the whole vocabulary.

        The statistics are those of `logit_stats`. The result, f[T, 4], is bitwise the same on all ranks.
        """
        gathered = stats[None]
        if self.size > 1:
            gathered = stats.new_empty(self.size, *stats.shape)
            dist.all_gather(list(gathered), stats.contiguous(), group=self.group)
        return implementation(stats).merge_stats(gathered, inv_temperature)

    def merge_with_kept(
        self, stats: Tensor, masks: SamplingMasks | None, table: Tensor | None, inv_temperature: float
    ) -> tuple[Tensor, Tensor]:
        """`merge` this rank's statistics; return those of (all tokens, the tokens in the sampling masks' `table`)."""
        if masks is None or table is None:
            merged = self.merge(stats, inv_temperature)
            return merged, merged
        kept_stats = masks.stats(table, stats, inv_temperature)
        merged = self.merge(torch.cat([stats, kept_stats]), inv_temperature)
        return merged[: len(stats)], merged[len(stats) :]

    def sum(self, values: Tensor) -> Tensor:
        """Sum the values over the tensor-parallel ranks with an in-place all-reduce, and return them."""
        if self.size > 1:
            dist.all_reduce(values, group=self.group)
        return values


class _LinearLogprob(torch.autograd.Function):
    """The autograd function of `listed_logprobs`, which computes the logits tile by tile in both passes.

    A listed token's log-prob is differentiated as the target's plus their difference, which is linear in the
    soft-capped logits.
    """

    @staticmethod
    def forward(ctx: Any, hidden, weight, targets, keep, shard, scaling, logits_dtype, masks, listed, listed_count):  # type: ignore[no-untyped-def]
        """Return the targets' log-probs, the entropies of all and of the kept tokens, f[T] each, and the listed tokens'
        log-probs, f[T, K].

        The logits hidden @ weight.T are computed one tile at a time and are not saved for the backward pass. Their
        statistics are merged over the tensor-parallel ranks. Rows where `keep` is False are 0 in all results.
        `scaling` is (1 / temperature, soft cap), and `masks` is (sampling masks, grammar masks).
        """
        inv_temperature, soft_cap = scaling
        rows = None if keep is None else upload(keep.nonzero().flatten(), hidden.device)
        kept_hidden = _select_rows(hidden, rows)
        kept_targets = _select_rows(targets, rows)
        logits_dtype = torch.promote_types(logits_dtype, hidden.dtype)
        accumulation_dtype = torch.promote_types(logits_dtype, torch.float32)

        ops = implementation(hidden)
        height, width = tile("forward", hidden.device)
        column_slices = list(cuts(shard.valid, width)) or [slice(0, 0)]
        stats = torch.empty(len(column_slices), len(kept_hidden), 4, dtype=accumulation_dtype, device=hidden.device)
        buffer = _tile_buffer(height, min(width, shard.valid), logits_dtype, hidden.device)
        support, grammar_masks = masks
        sampling_masks = SamplingMasks(support, (height, width), hidden.device, soft_cap) if support else None
        table = sampling_masks.new_table(len(kept_hidden), buffer) if sampling_masks else None
        find_listed = listed.tile_lookup(height, width, hidden.device) if listed else None
        listed_values = stats.new_zeros(len(hidden), listed_count)  # first soft-capped logits, then the last result
        for tile_rows in cuts(len(kept_hidden), height):
            tile_hidden = _pad_rows(kept_hidden[tile_rows], height)
            tile_targets = _pad_rows(kept_targets[tile_rows], height)
            tile_stats = []
            for columns in column_slices:
                logits = linear_logits(tile_hidden, weight[columns], buffer)
                if grammar_masks:
                    grammar_masks.apply(logits, tile_rows.start, columns.start)
                if sampling_masks and table is not None:
                    sampling_masks.collect(table[tile_rows], logits, tile_rows.start, columns.start)
                first_id = shard.start + columns.start
                tile_stats.append(ops.logit_stats(logits, tile_targets, first_id, inv_temperature, soft_cap=soft_cap))
                if find_listed:
                    tile_index, listed_index = find_listed(tile_rows.start, columns.start)
                    listed_values.view(-1)[listed_index] = soft_capped(logits[tile_index], soft_cap).to(stats.dtype)
            stats[:, tile_rows] = torch.stack(tile_stats)[:, : tile_rows.stop - tile_rows.start]
        shard_stats = ops.merge_stats(stats, inv_temperature)
        merged, kept_stats = shard.merge_with_kept(shard_stats, sampling_masks, table, inv_temperature)
        logprob, entropy, log_sum = ops.normalise(merged, inv_temperature)
        kept_entropy, kept_log_sum = entropy, log_sum
        if sampling_masks:
            logprob, kept_entropy, kept_log_sum = ops.normalise(kept_stats, inv_temperature)
            ctx.kept_softmax = kept_stats[:, 0].clone(), kept_log_sum
        if find_listed:  # a log-prob is (logit - the largest logit) / temperature - log_sum
            scaled = (_select_rows(shard.sum(listed_values), rows) - kept_stats[:, :1]) * inv_temperature
            listed_values = spread(scaled - kept_log_sum[:, None], rows, len(hidden))

        ctx.save_for_backward(hidden, weight, kept_targets, rows, merged[:, 0].clone(), log_sum, entropy)
        ctx.listed = listed
        ctx.soft_cap = soft_cap
        ctx.shard = shard
        ctx.inv_temperature = inv_temperature
        ctx.logits_dtype = logits_dtype
        ctx.masks = masks
        ctx.set_materialize_grads(False)
        kept_entropy = spread(kept_entropy.clone(), rows, len(hidden))
        ctx.mark_non_differentiable(kept_entropy)
        return spread(logprob, rows, len(hidden)), spread(entropy, rows, len(hidden)), kept_entropy, listed_values

    @staticmethod
    def backward(ctx: Any, grad_logprob, grad_entropy, _, grad_listed):  # type: ignore[no-untyped-def]
        """Recompute the logits tile by tile, and return the gradients of the hidden states and the output weight.

        The hidden states' gradient is summed over the tensor-parallel ranks. If the weight has a `main_grad`, the
        weight's gradient is added to that buffer, and None is returned in its place.
        """
        hidden, weight, kept_targets, rows, max_logit, log_sum, entropy = ctx.saved_tensors
        kept_hidden = _select_rows(hidden, rows)
        grad_logprob = torch.zeros_like(log_sum) if grad_logprob is None else _select_rows(grad_logprob, rows)
        grad_entropy = None if grad_entropy is None else _select_rows(grad_entropy, rows)
        find_listed = None
        if grad_listed is not None and ctx.listed:
            find_listed = ctx.listed.tile_lookup(*tile("backward", hidden.device), hidden.device)
            grad_of_rows = _select_rows(grad_listed, rows).sum(1)
            grad_logprob = grad_logprob + grad_of_rows
            # These are the differences' gradients with respect to the soft-capped logits.
            grad_capped_listed = (grad_listed * ctx.inv_temperature).flatten()
            grad_capped_target = -grad_of_rows * ctx.inv_temperature
        grad_hidden = torch.zeros(kept_hidden.shape, dtype=log_sum.dtype, device=hidden.device)
        main_grad = getattr(weight, "main_grad", None) if ctx.needs_input_grad[1] else None
        grad_weight = main_grad
        if main_grad is None and ctx.needs_input_grad[1]:
            grad_weight = torch.zeros(weight.shape, dtype=log_sum.dtype, device=weight.device)

        ops = implementation(hidden)
        shard = ctx.shard
        height, width = tile("backward", hidden.device)
        buffer = _tile_buffer(min(height, len(kept_hidden)), min(width, shard.valid), ctx.logits_dtype, hidden.device)
        # The GEMMs of the backward pass take the logits' gradient in the hidden states' dtype.
        grad_buffer = buffer if buffer.dtype == hidden.dtype else torch.empty_like(buffer, dtype=hidden.dtype)
        support, grammar_masks = ctx.masks
        sampling_masks = None
        if support:  # the log-probs' gradient then reaches only the kept logits, and is added after `logit_grad`
            sampling_masks = SamplingMasks(support, (height, width), hidden.device, ctx.soft_cap)
            kept_max_logit, kept_log_sum = ctx.kept_softmax
            kept_rows = KeptRows(kept_targets, kept_max_logit, kept_log_sum, grad_logprob)
            grad_logprob = torch.zeros_like(grad_logprob)
        for columns in cuts(shard.valid, width):
            for tile_rows in cuts(len(kept_hidden), height):
                tile_hidden = kept_hidden[tile_rows]
                logits = linear_logits(tile_hidden, weight[columns], buffer)
                if grammar_masks:
                    grammar_masks.apply(logits, tile_rows.start, columns.start)
                if sampling_masks:  # this comes before `logit_grad`, which may overwrite the logits
                    place = tile_rows.start, columns.start, shard.start + columns.start
                    kept_index, kept_term = sampling_masks.gradient(
                        logits, *place, kept_rows.select(tile_rows), ctx.inv_temperature
                    )
                if find_listed:
                    tile_index, listed_index = find_listed(tile_rows.start, columns.start)
                    listed_term = grad_capped_listed[listed_index] * soft_cap_slope(logits[tile_index], ctx.soft_cap)
                    target_column = kept_targets[tile_rows] - shard.start - columns.start
                    # The term is 0 in rows whose target lies outside this tile.
                    target_term = grad_capped_target[tile_rows] * (
                        (target_column >= 0) & (target_column < logits.size(1))
                    )
                    target_column = target_column.clamp(0, logits.size(1) - 1)[:, None]
                    target_term = target_term[:, None] * soft_cap_slope(logits.gather(1, target_column), ctx.soft_cap)
                rounded = grad_buffer[: len(logits), : logits.size(1)]
                grad_logits = ops.logit_grad(
                    logits,
                    kept_targets[tile_rows],
                    max_logit[tile_rows],
                    log_sum[tile_rows],
                    entropy[tile_rows],
                    grad_logprob[tile_rows],
                    None if grad_entropy is None else grad_entropy[tile_rows],
                    shard.start + columns.start,
                    ctx.inv_temperature,
                    logits.to(log_sum.dtype) if find_listed else rounded,  # the listed terms may nearly cancel it
                    soft_cap=ctx.soft_cap,
                )
                if sampling_masks:
                    grad_logits[kept_index] += kept_term
                if find_listed:
                    grad_logits.index_put_(tile_index, listed_term.to(grad_logits.dtype), accumulate=True)
                    grad_logits.scatter_add_(1, target_column, target_term.to(grad_logits.dtype))
                    grad_logits = rounded.copy_(grad_logits)
                add_product(grad_hidden[tile_rows], grad_logits, weight[columns])
                if grad_weight is not None:
                    add_product(grad_weight[columns], grad_logits.t(), tile_hidden)
        grad_hidden = shard.sum(grad_hidden.to(hidden.dtype))
        returned_grad_weight = grad_weight.to(weight.dtype) if main_grad is None and grad_weight is not None else None
        # The other eight inputs have no gradient.
        return spread(grad_hidden, rows, len(hidden)), returned_grad_weight, *[None] * 8


def cuts(length: int, size: int) -> Iterator[slice]:
    """Yield consecutive slices of `size` indices that cover range(length); the last slice may be shorter."""
    return (slice(start, min(start + size, length)) for start in range(0, length, size))


def _tile_buffer(height: int, width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialised tile whose width is rounded up to a multiple of 16, so Triton doesn't split its loads."""
    return torch.empty(height, -(-width // 16) * 16, dtype=dtype, device=device)


def _pad_rows(rows: Tensor, height: int) -> Tensor:
    """Return the tensor with rows of zeros appended, so that it has `height` rows."""
    return rows if len(rows) == height else torch.cat([rows, rows.new_zeros(height - len(rows), *rows.shape[1:])])


def _select_rows(values: Tensor, rows: Tensor | None) -> Tensor:
    """Return values[rows], or all values if `rows` is None."""
    return values if rows is None else values[rows]


def spread(values: Tensor, rows: Tensor | None, length: int) -> Tensor:
    """Return a tensor of `length` rows with the values at the indices `rows` and 0 elsewhere.

    If `rows` is None, return the values unchanged.
    """
    return values if rows is None else values.new_zeros(length, *values.shape[1:]).index_copy_(0, rows, values)


def linear_logits(hidden: Tensor, weight: Tensor, space: Tensor) -> Tensor:
    """Write hidden @ weight.T to the top left corner of the buffer `space`, and return that corner.

    The product has the buffer's dtype, and is not rounded to the inputs' dtype first.
    """
    out = space[: len(hidden), : len(weight)]
    if hidden.dtype == out.dtype:
        return torch.mm(hidden, weight.t(), out=out)
    if hidden.is_cuda:
        return torch.mm(hidden, weight.t(), out_dtype=out.dtype, out=out)
    return torch.mm(hidden.to(out.dtype), weight.t().to(out.dtype), out=out)


def add_product(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add left @ right to `total` in place, accumulating in the dtype of `total`."""
    if left.dtype == total.dtype:
        total.addmm_(left, right)
    elif left.is_cuda:
        torch.addmm(total, left, right, out_dtype=total.dtype, out=total)
    else:
        total.addmm_(left.to(total.dtype), right.to(total.dtype))
