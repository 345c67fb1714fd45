"""The log-probs that an engine must report: by the weights of each token's version, after top-k and top-p."""

from dataclasses import dataclass, replace
from itertools import compress

import torch
from torch import Tensor

from oracle.drawn import Drawn
from oracle.fp8 import InFp8
from oracle.network import Network, Weights
from oracle.report import Inconsistent


@dataclass
class Expected:
    """The tokens that one version of the weights has sampled for a step."""

    version: int
    is_greedy: bool
    names: list[str]
    tokens: Tensor  # i64[N]
    recorded: Tensor  # f64[N]
    logprobs: Tensor  # f64[N, vocabulary], at the temperature, before truncation
    gaps: list[Tensor]  # of the choices of experts
    of_fp8: Tensor | None = None  # f64[N]: transformers' errors in nats, if it is quantized as the engine is
    support: Tensor | None = None  # bool[N, vocabulary]: the recorded sampling masks
    top: list[dict[int, float]] | None = None  # the recorded top log-probs of each token's position

    def errors(self, rollout, slack: float) -> Tensor:
        """f64[N], in nats. The boundary of top-k or top-p may lie wherever errors of `slack` nats can put it."""
        own = self.logprobs.gather(1, self.tokens[:, None])[:, 0]
        ranked = self.logprobs.sort(descending=True).values
        if self.is_greedy:
            return (ranked[:, 0] - own) / 2  # both may be off
        k = min(rollout.top_k or ranked.size(1), ranked.size(1))
        ranks = torch.arange(ranked.size(1))
        totals = []  # the log of the probability that is left: the least and the most
        for shift in (-2 * slack, 2 * slack):
            kept = ranked >= ranked[:, k - 1 : k] - shift if shift > 0 else (ranks < k).expand_as(ranked)
            if rollout.top_p < 1:
                share = ranked.exp() / ranked[:, :k].exp().sum(1, keepdim=True)
                kept = kept & ((share.cumsum(1) - share < rollout.top_p + shift) | (ranks == 0))
            totals.append(ranked.masked_fill(~kept, -torch.inf).logsumexp(1))
        outside = (ranked.masked_fill(~kept, torch.inf).amin(1) - own) / 2  # positive if it can't have been sampled
        nearest = self.recorded.clamp(own - totals[1], own - totals[0])
        errors = torch.maximum((self.recorded - nearest).abs(), outside)
        if self.top and self.of_fp8 is None:
            errors = torch.maximum(errors, self._top_errors(own, ranked))
        if self.support is None:
            return errors
        # A mask is the set that the log-prob was normalised over, and holds the likeliest tokens.
        inside, others = (self.logprobs.masked_fill(cut, -torch.inf) for cut in (~self.support, self.support))
        lowest = self.logprobs.masked_fill(~self.support, torch.inf).amin(1)
        of_mask = (self.recorded - own + inside.logsumexp(1)).abs() / 2
        return torch.stack([errors, of_mask, (others.amax(1) - lowest) / 2]).amax(0)

    def _top_errors(self, own: Tensor, ranked: Tensor) -> Tensor:
        """The first three listed tokens are the likeliest, and have their log-probs relative to the sampled token's."""
        errors = []
        for row, listed in enumerate(self.top):
            exact = self.logprobs[row, [*listed][:3]]
            recorded = torch.tensor([*listed.values()][:3], dtype=torch.float64) - self.recorded[row] + own[row]
            errors.append(torch.cat([recorded - exact, ranked[row, : len(exact)] - exact]).abs().max() / 2)
        return torch.stack(errors)

    def rounding(self, rounded: Expected) -> float:
        """The largest error of the same in lower precision: of the sampled tokens and their likeliest rivals."""
        rivals = torch.cat([self.tokens[:, None], self.logprobs.topk(3).indices], dim=1)
        return float((self.logprobs - rounded.logprobs).gather(1, rivals).abs().max())


@torch.no_grad()
def expected(network: Network, config, versions: dict[int, Weights], step: int, sampled: list[Drawn]) -> list[Expected]:
    """Raises Inconsistent if a token is from weights that the step must not learn from."""
    # New weights route the earlier tokens anew, and a response records one route of each.
    sampled = [replace(s, routes=None) if len({*s.of_own(s.versions)}) > 1 else s for s in sampled]
    kinds = sorted({(version, s.index == "greedy", not s.routes) for s in sampled for version in s.of_own(s.versions)})
    found = []
    for version, is_greedy, is_free in kinds:
        alike = (s for s in sampled if (s.index == "greedy", not s.routes) == (is_greedy, is_free))
        responses = [s for s in alike if version in s.of_own(s.versions)]
        if not step - config.schedule.max_staleness <= version <= step or version not in versions:
            raise Inconsistent(f"{responses[0].name} has tokens of weight version {version}")
        run = network(versions[version], responses)
        places = [(s, i) for s in responses for i, own in enumerate(s.own) if own]
        chosen = torch.tensor([s.versions[i] == version for s, i in places])
        places = [(s, i) for s, i in places if s.versions[i] == version]
        temperature, of_fp8 = 1.0 if is_greedy else config.rollout.temperature, None
        logprobs = run.logprobs(versions[version], temperature)[chosen].double()
        if config.rollout.quantization != "none" or config.rollout.kv_cache_dtype == "fp8":
            with InFp8(versions[version], config.rollout.quantization, config.rollout.kv_cache_dtype == "fp8"):
                rounded = network(versions[version], responses, run.routes)
            errors = rounded.logprobs(versions[version], temperature)[chosen] - logprobs
            of_fp8 = (logprobs.exp() * errors.abs()).sum(1)  # over all tokens that might have been sampled
        found.append(
            Expected(
                version,
                is_greedy,
                [f"token {i} of {s.name}" for s, i in places],
                run.targets[chosen],
                torch.tensor([s.logprobs[i] for s, i in places], dtype=torch.float64),
                logprobs,
                run.gaps,
                of_fp8,
                run.is_kept(logprobs.size(1))[chosen] if run.support else None,
                [*compress((row for s in responses for row in s.top or ()), chosen.tolist())],
            )
        )
    return found
