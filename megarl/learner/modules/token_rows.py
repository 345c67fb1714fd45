"""Under LoRA, train chosen tokens' rows of the embedding and of the output layer: learner.lora.tokens."""

from collections.abc import Sequence
from typing import Any

import torch
from megatron.core.parallel_state import get_embedding_group
from megatron.core.tensor_parallel import mappings
from torch import Tensor

from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage, output_weight

NAME = "token_rows"
EMBEDDING, HEAD = f"{NAME}/input", f"{NAME}/output"  # among a chunk's adapters; a tied model has only the first


class TokenRows(torch.nn.Module):
    """What is added to these tokens' rows of a frozen matrix. All tensor-parallel ranks hold all of it."""

    def __init__(self, layer: Any, tokens: Sequence[int], mesh: Mesh, is_tied: bool) -> None:
        super().__init__()
        self.layer, self.active = (layer,), True  # in a tuple, so that it doesn't become a submodule
        size, width = layer.weight.shape
        self.delta = torch.nn.Parameter(layer.weight.new_zeros(len(tokens), width))
        self.has_copy = is_tied and mesh.pp_size > 1  # the first and the last stage each have these rows
        # As on Megatron's tied weights: both copies are sharded alike, and only the first counts in norms.
        vars(self.delta).update(shared_embedding=self.has_copy, shared=self.has_copy and mesh.is_last_stage)
        self._tokens = torch.tensor(tokens, device=mesh.device)
        self._places = (self._tokens // size == mesh.tp_rank).nonzero().flatten()  # of those in this rank's shard
        self._rows = self._tokens[self._places] % size

    def forward(self, token_ids: Tensor | None = None) -> Tensor:
        """Return what to add to the embeddings of `token_ids`; without them, this rank's shard of the whole matrix."""
        if token_ids is not None:
            return (token_ids.unsqueeze(-1) == self._tokens).to(self.delta.dtype) @ self.delta
        delta = mappings.copy_to_tensor_model_parallel_region(self.delta)  # which sums the ranks' gradients
        return self.layer[0].weight.index_add(0, self._rows, delta[self._places])

    def beside_embedding(self, embedding: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        if not self.active:
            return output
        change = self(inputs[0])  # [B, S, H]
        if embedding.reduce_scatter_embeddings:
            change = mappings.scatter_to_sequence_parallel_region(change.transpose(0, 1).contiguous())
        return output + change

    def merged(self) -> Tensor:
        """Return this rank's shard of the trained matrix, rounded as the learner has it."""
        return self.layer[0].weight.detach().index_add(0, self._rows, self.delta.detach()[self._places])

    def trained_rows(self) -> dict[int, Tensor]:
        """Return the rows of this rank's tokens, on the host."""
        rows = (self.layer[0].weight.detach()[self._rows] + self.delta.detach()[self._places]).cpu()
        return {token: row.clone() for token, row in zip(self._tokens[self._places].tolist(), rows, strict=True)}


def add_token_rows(model: Stage, tokens: Sequence[int] | None, mesh: Mesh) -> None:
    """Make these tokens' rows trainable in a model that has adapters."""
    if not tokens:
        return
    first, last = model.chunks[0], model.chunks[-1]
    is_tied = last.share_embeddings_and_output_weights
    if mesh.is_first_stage:
        rows = first.adapters[EMBEDDING] = TokenRows(first.embedding.word_embeddings, tokens, mesh, is_tied)
        first.embedding.word_embeddings.register_forward_hook(rows.beside_embedding)
    if mesh.is_last_stage and not (is_tied and mesh.is_first_stage):
        last.adapters[EMBEDDING if is_tied else HEAD] = TokenRows(last.output_layer, tokens, mesh, is_tied)


def sum_tied_gradients(chunks: Sequence[torch.nn.Module]) -> None:
    """Add up the gradients of the rows that both the first and the last pipeline stage have."""
    for rows in (module for chunk in chunks for module in chunk.modules()):
        if isinstance(rows, TokenRows) and rows.has_copy:
            torch.distributed.all_reduce(rows.delta.main_grad, group=get_embedding_group())  # type: ignore[attr-defined]


def trained_output_weight(model: Stage) -> Tensor:
    """Return `output_weight`; with trained rows, a copy that has them."""
    last = model.chunks[-1]
    name, adapters = EMBEDDING if last.share_embeddings_and_output_weights else HEAD, getattr(last, "adapters", {})
    if name in adapters and adapters[name].active:
        return adapters[name]()
    return output_weight(model)
