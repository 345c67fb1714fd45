"""How long an engine's steps take and how many tokens its KV cache holds, for the planner and the simulation."""

from __future__ import annotations

from dataclasses import dataclass

from megarl.config import Config
from megarl.models.family import Architecture
from megarl.planner.flops import Gpu
from megarl.planner.memory import ENGINE_GIB, Budget, cached_per_token, parameters
from megarl.runtime.memory import GIB

MATH, MEMORY = 0.4, 0.6  # shares reached: of a GPU's bf16 peak in large GEMMs, of its bandwidth in decoding
LAYER = 100e-6  # seconds of a layer's small kernels in a decoding step
ALL_REDUCE = 10e-6  # seconds to all-reduce a few tokens between an engine's GPUs


@dataclass(frozen=True)
class EngineRates:
    """Times are in seconds."""

    cache_tokens: int
    launches: float  # of every step
    dense: float  # to read the weights that every token needs
    experts: float  # to read all experts
    routed: float  # the share of the experts that a token needs
    computed_token: float  # of the GEMMs, once they are compute-bound
    cached_token: float  # to read its keys and values
    attended_pair: float  # of a query and a key, in prefill

    def reading(self, tokens: float) -> float:
        """Return the time to read the weights that so many tokens need."""
        return self.dense + self.experts * (1 - (1 - self.routed) ** tokens)

    def step(self, tokens: float, cached: float) -> float:
        """Return the time of a step that computes `tokens` and reads `cached` ones, without prefill's attention."""
        return self.launches + max(self.reading(tokens), tokens * self.computed_token) + cached * self.cached_token

    def attention(self, start: float, end: float) -> float:
        """Return the time of attention in the prefill of a sequence's tokens from `start` to `end`."""
        return self.attended_pair * (end * end - start * start) / 2


def engine_rates(config: Config, arch: Architecture, of: Budget, gpu: Gpu) -> EngineRates:
    size, count = config.rollout.tensor_parallel_size, parameters(arch)
    bandwidth, flops = gpu.memory * MEMORY, size * gpu.flops * MATH
    parameter = (4 if config.model.precision == "fp32" else 2) / size / bandwidth
    routed = arch.experts.per_token / arch.experts.count if arch.experts else 0.0
    token = max(cached_per_token(config, arch), 1)
    return EngineRates(
        cache_tokens=int(max(of.engine - of.engine_weights - ENGINE_GIB, 0.1) * GIB / token),
        launches=arch.num_layers * (LAYER + 2 * ALL_REDUCE * (size > 1)),
        dense=(count.active - count.experts * routed) * parameter,
        experts=count.experts * parameter,
        routed=routed,
        computed_token=2 * count.active / flops,
        cached_token=token / bandwidth,
        attended_pair=2 * arch.global_layers * arch.pair_products / flops,
    )
