"""What this machine can do at best, and the least time that each phase of a step then takes."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch

SECONDS = 1.0  # of each measurement, of which the fastest call counts


@dataclass(frozen=True)
class Machine:
    gemm_flops: float  # per second
    memory_bytes: float  # read and written per second

    @classmethod
    def measure(cls, threads: int, dtype: str = "float32") -> Machine:
        torch.set_num_threads(threads)
        left, right, product = torch.randn(3, 2048, 2048, dtype=getattr(torch, dtype))
        source, copy = torch.ones(2, 2**27)  # 512 MiB each: beyond any cache
        return cls(
            2 * 2048**3 / _fastest(lambda: torch.mm(left, right, out=product)),
            2 * source.nbytes / _fastest(lambda: copy.copy_(source)),
        )

    def rooflines(self, update_flop: float, weight_bytes: int, response_length: float) -> dict[str, float]:
        """Return lower bounds in seconds. Generation computes the forward third of the update's FLOPs, and reads the
        weights once per decode step, of which there are at least as many as the mean response has tokens."""
        decoding = response_length * weight_bytes / self.memory_bytes
        return {
            "generation": max(update_flop / 3 / self.gemm_flops, decoding),
            "update": update_flop / self.gemm_flops,
            "weight_sync": 2 * weight_bytes / self.memory_bytes,
        }


def has_bf16() -> bool:
    """Whether the processor multiplies in bf16; on others, torch converts, which is slower than fp32."""
    flags = Path("/proc/cpuinfo").read_text().split()
    return any(flag in flags for flag in ("avx512_bf16", "amx_bf16", "bf16"))


def _fastest(work: Callable[[], object]) -> float:
    times: list[float] = []
    while len(times) < 3 or sum(times) < SECONDS:
        began = time.perf_counter()
        work()
        times.append(time.perf_counter() - began)
    return min(times)
