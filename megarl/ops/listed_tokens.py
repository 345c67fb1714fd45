"""The log-probs of a few listed tokens of each row in a tile of `linear_loss`, and their gradient."""

from typing import NamedTuple

import torch
from torch import Tensor

from megarl.ops import reference
from megarl.ops.linear import VocabularySlice


class Softmax(NamedTuple):
    """The statistics that turn a row's logits into log-probs; f[rows] each."""

    max_logit: Tensor
    log_sum: Tensor


class ListedTokens:
    """The target and K listed tokens of each row of a tile that spans this rank's vocabulary. Targets are in column 0.

    The gradient of such a logit is a small difference of large terms, which would be lost if each were rounded to
    bfloat16. So it is computed here, and replaces that of `logit_grad`.
    """

    def __init__(
        self,
        logits: Tensor,
        ids: Tensor,
        softmax: Softmax,
        shard: VocabularySlice,
        inv_temperature: float,
        soft_cap: float | None,
    ) -> None:
        """Read the `logprobs` of `ids`, i64[rows, 1 + K], from the tile. An id of -1 gets -inf. Collective."""
        self._inv_temperature = inv_temperature
        self._soft_cap = soft_cap
        self._is_target = ids == ids[:, :1]  # the target may be listed too
        columns = ids - shard.start
        is_here = (columns >= 0) & (columns < shard.valid)
        self._columns = torch.where(is_here, columns, 0)
        self._is_written = is_here & ~self._is_target
        self._is_written[:, 0] = is_here[:, 0]
        self._logits = logits.gather(1, self._columns).to(softmax.log_sum.dtype)
        capped = shard.sum(torch.where(is_here, reference.soft_capped(self._logits, soft_cap), 0.0))
        logprobs = (capped - softmax.max_logit[:, None]) * inv_temperature - softmax.log_sum[:, None]
        self.logprobs = torch.where(ids >= 0, logprobs, -torch.inf)  # f[rows, 1 + K]
        self._gradient = torch.zeros_like(self._logits)

    def add_logprob_gradient(self, by_target: Tensor, by_listed: Tensor) -> Tensor:
        """Take the loss's gradients by the log-probs, f[rows] and f[rows, K], and return their sum, f[rows].

        Every other logit has the gradient that it would have if the target's log-prob alone had this sum.
        """
        by_logprobs = torch.cat([by_target[:, None], by_listed], dim=1)
        total = by_logprobs.sum(1, keepdim=True)
        direct = torch.where(self._is_target, (by_logprobs * self._is_target).sum(1, keepdim=True), by_logprobs)
        slope = self._inv_temperature * reference.soft_cap_slope(self._logits, self._soft_cap)
        self._gradient += (direct - self.logprobs.exp() * total) * slope
        return total[:, 0]

    def add_entropy_gradient(self, softmax: Softmax, entropy: Tensor, by_entropy: Tensor) -> None:
        """Take the loss's gradient by the `entropy` of `softmax`, f[rows] each."""
        no_target, zeros = torch.full_like(self._columns[:, 0], -1), torch.zeros_like(entropy)
        token_inputs = no_target, *softmax, entropy, zeros, by_entropy
        out = torch.empty_like(self._logits)
        self._gradient += reference.logit_grad(
            self._logits, *token_inputs, 0, self._inv_temperature, out, soft_cap=self._soft_cap
        )

    def write_gradient(self, grad_logits: Tensor) -> None:
        """Replace these tokens' entries of the tile's gradient."""
        # Two additions replace a value exactly, and leave alone the columns of the entries that aren't written.
        for term in (-grad_logits.gather(1, self._columns), self._gradient.to(grad_logits.dtype)):
            grad_logits.scatter_add_(1, self._columns, torch.where(self._is_written, term, 0.0))
