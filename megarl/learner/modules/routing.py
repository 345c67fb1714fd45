"""Count, record and replay the experts that tokens are routed to.

A token's probability jumps when its experts change, which rounding or an update of the router can cause. With
learner.replay_routes, all updates of a step use the experts that the learner chose when the step began (Routing Replay:
GSPO, arXiv 2507.18071, section 5.3). With rollout.routing_replay, every pass of the policy uses those that the engine
chose while it sampled (Rollout Routing Replay, R3, arXiv 2510.11370).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.batches.packing import MicroBatch
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage
from megarl.learner.modules.packed import PackedSequences
from megarl.ops.transfer import start_download, upload
from megarl.runtime.libraries.patches import patch

ROUNDING = 0.04  # what bf16 activations do to a router's scores, in the scores' standard deviations over experts


class Choice:
    """The choice of experts in one layer, in place of Megatron's RouterReplay.

    A hook sets `packed` to the current micro-batch before every forward pass of the layer, recomputation included.
    """

    def __init__(self, place: int) -> None:
        self.place = place  # index among this stage's layers with experts
        self.packed: PackedSequences | None = None
        self.jitter: Tensor | None = None  # [experts]; see `other_ties`

    def get_replay_topk(
        self, scores: Tensor, topk: int, num_groups: int | None, group_topk: int | None, choose: Callable[..., Any]
    ) -> tuple[Tensor, Tensor]:
        """scores [S, experts] -> (scores of the chosen experts, their indices), [S, topk] each."""
        values, experts = choose(scores, topk, num_groups=num_groups, group_topk=group_topk)
        if self.jitter is not None:
            jittered = scores.float() + self.jitter * scores.float().std(1).mean()
            experts = choose(jittered, topk, num_groups=num_groups, group_topk=group_topk)[1]
            values = scores.gather(1, experts)
        if self.packed is None:
            return values, experts
        if self.packed.routes is not None:
            given = self.packed.routes[self.place]
            experts = torch.where(given >= 0, given, experts)
            values = scores.gather(1, experts)
        self.packed.chosen[self.place] = experts
        return values, experts


def watch_routers(model: Stage) -> None:
    """Make every router record its choice of experts, and follow the micro-batch's routes if it has any."""
    for place, layer in enumerate(mixtures(model)):
        choice = Choice(place)
        patch(layer.mlp.router, "TopKRouter.router_replay", choice)
        layer.register_forward_pre_hook(_telling(choice), with_kwargs=True)


@contextmanager
def other_ties(model: Stage, mesh: Mesh, way: int) -> Iterator[None]:
    """Have the routers break near-ties as another rounding might, alike in all sequences. Each odd way is the opposite
    of the one before it."""
    choices = {layer.layer_number: layer.mlp.router.router_replay for layer in mixtures(model)}
    for number, choice in choices.items():
        drawn = np.random.default_rng([way // 2, number]).normal(0, ROUNDING, model.config.num_moe_experts)
        choice.jitter = torch.tensor(drawn * (-1) ** way, dtype=torch.float32, device=mesh.device)
    try:
        yield
    finally:
        for choice in choices.values():
            choice.jitter = None


def set_aux_loss_coeff(config: TransformerConfig, mesh: Mesh, tokens: int) -> None:
    """Set the auxiliary loss's coefficient for a backward pass over `tokens` on this data-parallel rank. Collective.

    For each layer and micro-batch the router adds the loss of Switch Transformers (arXiv 2101.03961, equation 4) times
    the micro-batch's tokens on all ranks. It doesn't divide by the tokens of the whole update, so the coefficient does.
    Padding counts nowhere.
    """
    total = float(mesh.sum(torch.tensor([float(tokens * mesh.reports)])))
    layers = sum(config.layers_with_experts)
    config.moe_aux_loss_coeff = config.router_aux_loss * config.moe_router_topk / (layers * total)


def padding_mask(micro: MicroBatch, mesh: Mesh, chunk: Any) -> Tensor:
    """Return bool[B, S] for a chunk's routers, true on padding. Under sequence parallelism, Megatron divides it over
    the ranks only in the chunk that has the embedding."""
    padding = micro.computed < 0
    return padding if chunk.pre_process else _own_part(padding.T, mesh, chunk.config).T


def mixtures(model: Stage) -> list[Any]:
    """The layers of this stage that have experts."""
    return [layer for layer in model.layers if hasattr(layer.mlp, "router")]


def _telling(choice: Choice) -> Callable[..., None]:
    def tell(_: Any, __: Any, given: dict[str, Any]) -> None:
        choice.packed = given["packed_seq_params"]

    return tell


class Routes:
    """The experts that this stage's layers choose in a pass: how many tokens each expert got and, if `tokens` (the
    batch's number of tokens) is given, the experts of each token."""

    def __init__(self, model: Stage, mesh: Mesh, tokens: int | None = None) -> None:
        self.mesh, self.config = mesh, model.config
        self.layers = [layer.layer_number - 1 for layer in mixtures(model)]
        self._counts = torch.zeros(len(self.layers), self.config.num_moe_experts, device=mesh.device).double()
        self._tokens = tokens
        self._kept: list[tuple[Tensor, Tensor, Tensor]] = []  # of a micro-batch: its tokens, layers, and their experts

    @property
    def of_tokens(self) -> Tensor | None:
        """i16[T, layers, topk], once the pass has ended; -1 for tokens that weren't routed."""
        if self._tokens is None:
            return None
        routes = torch.full((self._tokens, len(self.layers), self.config.moe_router_topk), -1, dtype=torch.int16)
        for token, places, chosen in self._kept:
            routes[token[token >= 0, None], places] = chosen[token >= 0]
        return routes

    def keep(self, micro: MicroBatch, packed: PackedSequences) -> None:
        """Record the choices for a micro-batch after its forward pass through this stage or one chunk of it."""
        mesh, cut = self.mesh, self.config.sequence_parallel  # without it, tensor-parallel ranks all choose the same
        passed = sorted(packed.chosen)
        if not passed:
            return
        chosen = torch.stack([packed.chosen[place] for place in passed], dim=1).contiguous()
        if cut or mesh.tp_rank == 0:
            real = (_own_part(micro.computed.flatten(), mesh, self.config) >= 0).nonzero().flatten()
            first = upload(torch.tensor(passed) * self._counts.size(1), chosen.device)
            places = (chosen[upload(real, chosen.device)] + first[:, None]).flatten()
            self._counts.view(-1).index_add_(0, places, torch.ones_like(places, dtype=torch.float64))
        if self._tokens is None:
            return
        if cut:
            parts = [torch.empty_like(chosen) for _ in range(mesh.tp_size)]
            dist.all_gather(parts, chosen, group=mesh.tp_group)
            chosen = torch.cat(parts)
        self._kept.append((micro.token.flatten(), torch.tensor(passed), start_download(chosen.to(torch.int16))))

    def load(self) -> Tensor:
        """Return f64[layers with experts, experts]: the tokens that each expert got, on all ranks. Collective."""
        total = torch.zeros(self.config.num_layers, self._counts.size(1), dtype=torch.float64)
        total[self.layers] = self._counts.cpu()
        return self.mesh.sum(total)[torch.tensor(self.config.layers_with_experts) > 0]


def of_micro_batch(routes: Tensor, micro: MicroBatch, mesh: Mesh, config: TransformerConfig) -> Tensor:
    """Select from `Routes.of_tokens` the tokens that this rank's routers see: i64[layers, S, topk]; -1: free choice."""
    token = _own_part(micro.computed.flatten(), mesh, config)
    chosen = routes.new_full((len(token), *routes.shape[1:]), -1)  # a rank may have no sequences, so no routes
    chosen[token >= 0] = routes[token[token >= 0]]
    return chosen.transpose(0, 1).long()


def _own_part(tokens: Tensor, mesh: Mesh, config: TransformerConfig) -> Tensor:
    """Return the tokens that this tensor-parallel rank routes: all, or its part of them under sequence parallelism."""
    return tokens.chunk(mesh.tp_size)[mesh.tp_rank] if config.sequence_parallel else tokens
