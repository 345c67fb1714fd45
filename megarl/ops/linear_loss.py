"""A loss that is a sum over tokens, and its gradients, from hidden states in one pass over the logits: three GEMMs.

A tile holds whole rows of this rank's logits. Once the ranks have merged a tile's statistics, the losses of its tokens
and the tile's gradient are known. The logits are computed in the blocks of `linear_logprob`, so both functions give
bitwise equal log-probs.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.linear import VocabularySlice, add_product, cuts, linear_logits, spread
from megarl.ops.listed_tokens import ListedTokens, Softmax
from megarl.ops.sampling_masks import Bitmasks, Entries, KeptRows, SamplingMasks
from megarl.ops.transfer import upload
from megarl.ops.tuning import tile, whole_rows

# Takes a tile's log-probs, its entropies, its slice of the kept tokens and, if tokens are listed, their log-probs.
# Returns the sum of the tile's losses.
TileLoss = Callable[..., Tensor]


class _KeptGradient(NamedTuple):
    """The gradient of the logits that the sampling masks keep in one block of a tile."""

    block: Tensor  # a view of the tile's gradient
    places: tuple[Tensor, ...]  # (rows, columns) in the block
    values: Tensor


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
    listed: Tensor | None = None,
) -> tuple[Tensor, ...]:
    """Return (the targets' log-probs f32[T], entropies f32[T], the sum of `loss` over all tiles of the logits).

    The log-probs and entropies are those of `linear_logprob`, but only the sum is differentiable. This call already
    computes the gradients of the hidden states and the weight, and adds the weight's gradient to `weight.main_grad` if
    that exists. So exactly one backward pass must follow, and it fails if the gradient of the sum isn't `scale`.

    Args:
        loss: a torch function in which no token affects another's gradient. It must be the same on all ranks of
            `tp_group`.
        scale: f32[], the factor by which the sum will be multiplied before its backward pass. Default: 1.
        listed: i64[T, K], global token ids, distinct within a row and inside its masks, or -1 for no token. The loss
            also gets their log-probs, f32[T, K], which are returned before the sum.

    The other arguments are those of `linear_logprob`.
    """
    assert torch.is_grad_enabled(), "without a backward pass, use linear_logprob"
    shard = VocabularySlice(len(weight), tp_group, vocab_size)
    device = hidden.device
    height, width = tile("forward", device)
    sampling_masks = None
    if support:
        entries = Entries(support, keep, shard.start, shard.valid)
        sampling_masks = SamplingMasks(entries, (height, width), device, soft_cap)
    grammar_masks = Bitmasks(allowed, keep, shard.start, device) if allowed else None
    rows = torch.arange(len(hidden), device="cpu") if keep is None else keep.nonzero().flatten()
    kept_count = len(rows)
    rows = upload(torch.cat([rows, rows.new_zeros(-kept_count % height)]), device)  # padded to whole blocks
    kept_hidden = hidden.detach()[rows].contiguous()  # a copy, which `_Tile.backward` overwrites with its gradient
    kept_targets = targets[rows]
    kept_ids = None if listed is None else torch.cat([kept_targets[:, None], listed[rows]], dim=1)

    tile_height = whole_rows(len(weight), height, tile("loss", device))  # the same on all ranks
    logits = _Tile(min(tile_height, len(rows)), weight.detach(), shard, logits_dtype, 1.0 / temperature, soft_cap)
    scale = torch.ones((), dtype=logits.accumulation_dtype, device=device) if scale is None else scale
    main_grad = getattr(weight, "main_grad", None) if weight.requires_grad else None
    grad_weight = main_grad
    if main_grad is None and weight.requires_grad:
        grad_weight = torch.zeros(weight.shape, dtype=logits.accumulation_dtype, device=device)
    empty = torch.empty(0, dtype=logits.accumulation_dtype, device=device)  # lets torch.cat work if no token is kept
    logprobs, entropies, losses = [empty], [empty], [empty]
    listed_logprobs = [] if listed is None else [empty.view(0, listed.size(1))]
    for tile_rows in cuts(kept_count, tile_height):
        stats, kept_stats = logits.fill(kept_hidden, kept_targets, tile_rows, grammar_masks, sampling_masks)
        logprob, entropy, log_sum = logits.ops.normalise(stats, logits.inv_temperature)
        kept_log_sum = log_sum
        if sampling_masks:
            logprob, _, kept_log_sum = logits.ops.normalise(kept_stats, logits.inv_temperature)
        listed_tokens = None
        if kept_ids is not None:
            listed_tokens = logits.listed(kept_ids[tile_rows], Softmax(kept_stats[:, 0], kept_log_sum))
            listed_logprobs.append(listed_tokens.logprobs[:, 1:])
        tile_loss, grad_logprob, grad_entropy = _differentiate(loss, tile_rows, scale, logprob, entropy, listed_tokens)
        if listed_tokens and grad_entropy is not None:
            listed_tokens.add_entropy_gradient(Softmax(stats[:, 0], log_sum), entropy, grad_entropy)
        kept_terms = []
        if sampling_masks:  # the log-probs' gradient then reaches only the kept logits
            kept_rows = KeptRows(kept_targets[tile_rows], kept_stats[:, 0], kept_log_sum, grad_logprob)
            kept_terms = logits.kept_gradients(sampling_masks, tile_rows, kept_rows)
            grad_logprob = torch.zeros_like(grad_logprob)
        token_inputs = kept_targets[tile_rows], stats[:, 0].contiguous(), log_sum, entropy, grad_logprob, grad_entropy
        logits.backward(token_inputs, kept_terms, listed_tokens, kept_hidden[tile_rows], grad_weight)
        logprobs.append(logprob)
        entropies.append(entropy)
        losses.append(tile_loss.detach()[None])

    rows = rows[:kept_count]
    returned_grad_weight = grad_weight if main_grad is None else None
    total = _WithGradients.apply(
        hidden, weight, torch.cat(losses), (scale, rows, shard.sum(kept_hidden[:kept_count]), returned_grad_weight)
    )
    logprob_and_entropy = spread(torch.cat(logprobs + entropies).view(2, kept_count).t(), rows, len(hidden))
    if listed is None:
        return logprob_and_entropy[:, 0], logprob_and_entropy[:, 1], total
    return *logprob_and_entropy.unbind(1), spread(torch.cat(listed_logprobs), rows, len(hidden)), total


def _differentiate(
    loss: TileLoss, rows: slice, scale: Tensor, logprob: Tensor, entropy: Tensor, listed: ListedTokens | None
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Return (a tile's loss, its gradient by each row's log-probs, that by the entropies or None).

    The gradients are multiplied by `scale`. `listed` gets that of its own log-probs, and the first includes it.
    """
    values = [logprob, entropy] if listed is None else [logprob, entropy, listed.logprobs[:, 1:]]
    leaves = [value.detach().requires_grad_() for value in values]
    tile_loss = loss(leaves[0], leaves[1], rows, *leaves[2:])
    grad_logprob, grad_entropy, *grad_listed = torch.autograd.grad(tile_loss, leaves, scale, allow_unused=True)
    if grad_logprob is None:
        grad_logprob = torch.zeros_like(logprob)
    if listed:
        grad_logprob = listed.add_logprob_gradient(grad_logprob, *grad_listed)
    return tile_loss, grad_logprob, grad_entropy


class _Tile:
    """A buffer for whole rows of this rank's logits. Their gradient, which has the weight's dtype, overwrites them.

    If that dtype is narrower than the logits', each row of the gradient starts `logits_offset` logits before the row of
    logits, so that the gradient overwrites only logits that have been read.
    """

    def __init__(
        self,
        rows: int,
        weight: Tensor,
        shard: VocabularySlice,
        dtype: torch.dtype,
        inv_temperature: float,
        soft_cap: float | None = None,
    ) -> None:
        """Allocate one buffer for `rows` rows of this rank's logits, in at least `dtype`, and for their gradient."""
        self.weight = weight
        self.shard = shard
        self.inv_temperature = inv_temperature
        self.soft_cap = soft_cap
        dtype = torch.promote_types(dtype, weight.dtype)
        self.ops = implementation(weight)
        self.accumulation_dtype = torch.promote_types(dtype, torch.float32)
        self.height, self.width = tile("forward", weight.device)  # the shape of one GEMM's block of logits
        # cuBLAS chooses its kernel by the alignment of rows too, so they are aligned like those of `linear_logprob`.
        alignment = 128 if shard.valid >= self.width else 16
        # Four launches of `logit_grad` cover 2 + 4 + 8 + 16 = 30 times the offset; see `_grad_column_slices`.
        self.logits_offset = 0 if dtype == weight.dtype else _round_up(shard.valid / 30, alignment)
        row_width = self.logits_offset + _round_up(max(shard.valid, 1), alignment)
        buffer = torch.empty(rows, row_width, dtype=dtype, device=weight.device)
        self.logits = buffer[:, self.logits_offset :]
        self.grad = buffer.view(weight.dtype)

    def fill(
        self,
        hidden: Tensor,
        targets: Tensor,
        tile_rows: slice,
        grammar_masks: Bitmasks | None,
        sampling_masks: SamplingMasks | None,
    ) -> tuple[Tensor, Tensor]:
        """Fill the tile with the logits of hidden[tile_rows]; return the softmax statistics of (all, the kept) tokens.

        Both are f[rows, 4], and are merged over the tensor-parallel ranks by an all-gather.
        """
        column_slices = list(cuts(self.shard.valid, self.width)) or [slice(0, 0)]
        table = sampling_masks.new_table(tile_rows.stop - tile_rows.start, self.logits) if sampling_masks else None
        stats = []
        for columns in column_slices:
            for first_row in range(tile_rows.start, tile_rows.stop, self.height):
                rows = slice(first_row, first_row + self.height)
                row_in_tile = first_row - tile_rows.start
                block = linear_logits(hidden[rows], self.weight[columns], self.logits[row_in_tile:, columns])
                if grammar_masks:
                    grammar_masks.apply(block, first_row, columns.start)
                if sampling_masks and table is not None:
                    sampling_masks.collect(table[row_in_tile:], block, first_row, columns.start)
                first_id = self.shard.start + columns.start
                block_stats = self.ops.logit_stats(
                    block, targets[rows], first_id, self.inv_temperature, soft_cap=self.soft_cap
                )
                stats.append(block_stats[: tile_rows.stop - first_row])
        shard_stats = self.ops.merge_stats(torch.cat(stats).view(len(column_slices), -1, 4), self.inv_temperature)
        return self.shard.merge_with_kept(shard_stats, sampling_masks, table, self.inv_temperature)

    def listed(self, ids: Tensor, softmax: Softmax) -> ListedTokens:
        """Return each row's target and listed tokens, `ids`. This must come before `backward` overwrites the logits."""
        return ListedTokens(self.logits[: len(ids)], ids, softmax, self.shard, self.inv_temperature, self.soft_cap)

    def kept_gradients(self, masks: SamplingMasks, tile_rows: slice, kept_rows: KeptRows) -> list[_KeptGradient]:
        """Return the gradient of each block's kept logits. This must come before `backward` overwrites the logits."""
        gradients = []
        for columns in cuts(self.shard.valid, self.width):
            for rows in cuts(tile_rows.stop - tile_rows.start, self.height):
                place = tile_rows.start + rows.start, columns.start, self.shard.start + columns.start
                logits = self.logits[rows, columns]
                places, values = masks.gradient(logits, *place, kept_rows.select(rows), self.inv_temperature)
                gradients.append(_KeptGradient(self.grad[rows, columns], places, values))
        return gradients

    def backward(
        self,
        token_inputs: tuple[Tensor | None, ...],
        kept_terms: list[_KeptGradient],
        listed: ListedTokens | None,
        hidden: Tensor,
        grad_weight: Tensor | None,
    ) -> None:
        """Replace the tile's logits by their gradient, and backpropagate it through the output layer.

        The weight's gradient is added to `grad_weight`, unless that is None. `hidden`, the tile's hidden states, is
        overwritten with this rank's part of their gradient. `token_inputs` are the per-token arguments of `logit_grad`,
        to whose result the `kept_terms` are added. The `listed` tokens have their own gradient.
        """
        logits = self.logits[: len(hidden)]
        grad_logits = self.grad[: len(hidden)]
        column_count = self.shard.valid
        for columns in self._grad_column_slices():
            first_id = self.shard.start + columns.start
            out = grad_logits[:, columns]
            self.ops.logit_grad(
                logits[:, columns], *token_inputs, first_id, self.inv_temperature, out, soft_cap=self.soft_cap
            )
        for term in kept_terms:
            term.block[term.places] += term.values
        if listed:
            listed.write_gradient(grad_logits)
        _, width = tile("backward", hidden.device)
        if hidden.is_cuda and hidden.dtype != self.accumulation_dtype:
            # Tensor cores take whole rows in one GEMM, except for an unaligned remainder.
            width = max(column_count // 16 * 16, width)
        if column_count:
            grad_hidden = torch.empty_like(hidden, dtype=self.accumulation_dtype)  # the first GEMM overwrites it
        else:
            grad_hidden = torch.zeros_like(hidden, dtype=self.accumulation_dtype)
        for columns in cuts(column_count, width):
            if columns.start:
                add_product(grad_hidden, grad_logits[:, columns], self.weight[columns])
            else:
                linear_logits(grad_logits[:, columns], self.weight[columns].t(), grad_hidden)
            if grad_weight is not None:
                add_product(grad_weight[columns], grad_logits[:, columns].t(), hidden)
        hidden.copy_(grad_hidden)

    def _grad_column_slices(self) -> Iterator[slice]:
        """Yield consecutive slices that cover this rank's vocabulary columns, one for each launch of `logit_grad`.

        A gradient in a narrower dtype must end before the logits that the launch reads, so each slice is twice as wide
        as the previous one. On CPUs, a slice is also at most one block wide, so that it stays within the cache.
        """
        start = 0
        column_count = self.shard.valid
        while start < column_count:
            end = min(2 * (self.logits_offset + start), column_count) if self.logits_offset else column_count
            end = end if self.weight.is_cuda else min(end, start + self.width)
            yield slice(start, end)
            start = end


class _WithGradients(torch.autograd.Function):
    """The sum of the tiles' losses, attached to the autograd graph with gradients that are already computed.

    The weight is an input even if its `main_grad` already has the gradient, because Megatron's hook on the weight
    starts the gradient reduction.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, losses: Tensor, precomputed: tuple[Any, ...]) -> Tensor:
        """Return the sum of `losses`, and save the precomputed gradients of `hidden` and `weight` for `backward`.

        `precomputed` is (the loss scale, the kept rows, their hidden states' gradient, the weight's gradient or None).
        """
        ctx.precomputed = precomputed
        ctx.length = len(hidden)
        return losses.sum()

    @staticmethod
    def backward(ctx: Any, grad_total: Tensor) -> tuple[Tensor | None, ...]:
        """Return the precomputed gradients of the hidden states and the weight, and drop the references to them.

        An assertion fails on a second call, or if `grad_total` isn't the loss scale that they were computed for.
        """
        assert ctx.precomputed, "linear_loss allows one backward pass"
        scale, rows, grad_hidden, grad_weight = ctx.precomputed
        ctx.precomputed = None
        torch._assert_async(grad_total == scale, "linear_loss computed its gradients for another scale of the loss")
        return spread(grad_hidden, rows, ctx.length), grad_weight, None, None


def _round_up(value: float, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `value`."""
    return int(-(-value // multiple)) * multiple
