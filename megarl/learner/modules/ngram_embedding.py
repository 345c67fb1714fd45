"""The layer that adds Qwen4's n-gram embeddings to the residual streams."""

from pathlib import Path

import torch
import torch.nn.functional as F
from megatron.core.parallel_state import get_tensor_model_parallel_rank
from megatron.core.tensor_parallel.mappings import gather_from_sequence_parallel_region
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.learner.modules.contexts import Contexts, of_all_ranks
from megarl.learner.modules.layers import ReplicatedLinear
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.streams import StreamNorm
from megarl.models.ngrams import Ngrams
from megarl.models.storage.ngram_table import NgramTable
from megarl.ops.transfer import upload

_LEAST_SCORE = 1e-6  # under the root of the gate, whose slope at 0 is infinite


class NgramEmbedding(torch.nn.Module):
    """Each stream gets a projection of the looked-up rows, gated by how well they fit it, and a convolution of that."""

    def __init__(self, config: TransformerConfig, ngrams: Ngrams, streams: int) -> None:
        super().__init__()
        self.config, self.ngrams, self.streams = config, ngrams, streams
        self.table: NgramTable | None = None  # see `open_table`
        features = streams * config.hidden_size
        self.key_proj = ReplicatedLinear(config, features, ngrams.features)
        self.value_proj = ReplicatedLinear(config, config.hidden_size, ngrams.features)
        self.norm_key, self.norm_query, self.norm_conv = (StreamNorm(config, streams) for _ in range(3))
        self.taps = torch.nn.Parameter(torch.zeros(features, 1, ngrams.taps, dtype=config.params_dtype))
        self.taps.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]  # Megatron sums grads

    def look_up(self, token_ids: Tensor, packed: PackedSequences | None) -> Tensor:
        """token_ids i64[B, S] of this context-parallel rank -> the table's rows for them, [S or S/tp, B, features]"""
        assert self.table, "open_table comes first"
        contexts = packed.contexts if packed else Contexts.padded(*reversed(token_ids.shape))
        all_ids = token_ids.cpu() if packed is None or packed.token_ids is None else packed.token_ids
        rows = self._of_rank(contexts.earlier(torch.arange(self.ngrams.longest)))
        recent = torch.where(rows >= 0, all_ids.flatten()[contexts.slots[rows]], -1)
        looked_up = self.table.rows(self.table.row_ids(recent)).view(-1, len(token_ids), self.ngrams.features)
        return upload(looked_up, token_ids.device)

    def forward(self, streams: Tensor, looked_up: Tensor, packed: PackedSequences | None) -> Tensor:
        """Return what to add to the streams, [S or S/tp, B, streams x H]."""
        looked_up = looked_up.detach().to(streams.dtype)
        normed = self.norm_key(self.key_proj(looked_up)[0]), self.norm_query(streams)
        key, query = (x.unflatten(-1, (self.streams, -1)) for x in normed)
        score = (key * query).sum(-1, keepdim=True, dtype=torch.float32) / self.config.hidden_size**0.5
        gate = torch.sigmoid(self._signed_root(score)).to(streams.dtype)
        gated = (gate * self.value_proj(looked_up)[0].unsqueeze(-2)).flatten(-2)
        return gated + self._convolve(self.norm_conv(gated), packed)

    def _signed_root(self, score: Tensor) -> Tensor:
        if self.config.is_smooth:  # finite differences can't follow the slope near 0
            return score * (score.square() + 1) ** -0.25
        return score.sign() * score.abs().clamp(min=_LEAST_SCORE).sqrt()

    def _convolve(self, x: Tensor, packed: PackedSequences | None) -> Tensor:
        """Convolve each channel over a token and earlier ones of its context, which other ranks may hold."""
        whole = gather_from_sequence_parallel_region(x) if self.config.sequence_parallel else x
        contexts = packed.contexts if packed else Contexts.padded(*whole.shape[:2])
        distances = self.ngrams.longest * torch.arange(self.ngrams.taps - 1, 0, -1)
        rows = upload(self._of_rank(contexts.earlier(distances)), x.device)
        whole = of_all_ranks(whole.flatten(0, 1))
        # A token without so many before it reads its own row, times 0: summing into one common row would be slow.
        own_rows = upload(self._of_rank(contexts.earlier(distances.new_zeros(1))), x.device)
        earlier = whole[torch.where(rows >= 0, rows, own_rows)].masked_fill((rows < 0)[..., None], 0)
        taps = self.taps[:, 0].T
        return F.silu((earlier * taps[:-1]).sum(1).view_as(x) + x * taps[-1])

    def _of_rank(self, of_tokens: Tensor) -> Tensor:
        """Return this tensor-parallel rank's part of [L, ...]."""
        if not self.config.sequence_parallel:
            return of_tokens
        return of_tokens.chunk(self.config.tensor_model_parallel_size)[get_tensor_model_parallel_rank()]


def open_table(model: torch.nn.Module, folder: str | Path, reads_ahead: bool = True) -> None:
    """Give a model's n-gram layer, if this rank has one, the table in a Hugging Face folder. Raises UserError."""
    for module in model.modules():
        if isinstance(module, NgramEmbedding):
            module.table = NgramTable(folder, module.ngrams)
            if reads_ahead:
                module.table.read_ahead()
