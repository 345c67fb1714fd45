"""How engines use their KV cache: what they report, and the metrics that follow from it."""

from collections.abc import Sequence
from dataclasses import dataclass

from megarl.types import Metrics


@dataclass
class Usage:
    """An engine's use of its KV cache over some time, and the cache's state at the end of it."""

    seconds: float = 0.0  # of generation
    filled_seconds: float = 0.0  # the same, weighted by the share of the cache that running responses held
    peak: float = 0.0  # the largest such share
    preemptions: int = 0  # of finished responses, for lack of cache
    prompt_tokens: int = 0  # of finished responses
    cached_tokens: int = 0  # those that the prefix cache had
    recomputed_tokens: int = 0  # those that it had lost since an earlier turn of their episode
    drafts: int = 0  # of finished responses: the decode steps that verified drafted tokens
    accepted: int = 0  # the drafted tokens that they accepted
    is_full: bool = False  # whether requests wait for room in the cache
    cache_bytes: int = 0  # of each worker's cache; 0: not reported yet

    def add(self, later: Usage) -> None:
        self.seconds += later.seconds
        self.filled_seconds += later.filled_seconds
        self.peak = max(self.peak, later.peak)
        self.preemptions += later.preemptions
        self.prompt_tokens += later.prompt_tokens
        self.cached_tokens += later.cached_tokens
        self.recomputed_tokens += later.recomputed_tokens
        self.drafts += later.drafts
        self.accepted += later.accepted
        self.is_full, self.cache_bytes = later.is_full, later.cache_bytes

    def continued(self) -> Usage:
        """Return the usage of the time that begins now."""
        return Usage(is_full=self.is_full, cache_bytes=self.cache_bytes)


def usage_metrics(engines: Sequence[Usage]) -> Metrics:
    """Return engines/* of a time, from each engine's usage in it."""
    total = Usage()
    for usage in engines:
        total.add(usage)
    longest = max(usage.seconds for usage in engines)
    speculation = {"engines/acceptance_length": 1 + total.accepted / total.drafts} if total.drafts else {}
    return speculation | {
        "engines/preemptions": total.preemptions,
        "engines/kv_cache_mean": total.filled_seconds / total.seconds if total.seconds else 0.0,
        "engines/kv_cache_max": total.peak,
        "engines/prefix_cache_hit_rate": total.cached_tokens / max(total.prompt_tokens, 1),
        "engines/recomputed_prefill": total.recomputed_tokens / max(total.prompt_tokens, 1),
        "engines/imbalance": longest * len(engines) / total.seconds if total.seconds else 1.0,
    }
