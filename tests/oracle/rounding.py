"""What rounding can explain: replays in the run's own precision, made when asked for, beside the one in float64."""

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from oracle.precision import Precision
from oracle.records import Run
from oracle.report import Unreplayable
from oracle.trace import EXPERTS, Trace
from oracle.training import replayed

TIMES = {torch.float32: 10, torch.bfloat16: 4}  # transformers' own error, that a run's may be
NEAR = 4  # times their rounding errors, within which margins may be crossed
REPLAYS = 4  # at most. A single one's error may be small by chance, if it comes from few tokens


class Rounding:
    def __init__(self, run: Run, dtype: torch.dtype) -> None:
        self._run, self._dtype = run, dtype
        self.exact: list[Trace] = []  # of the replay in float64, up to the step in question
        self._replays: list[tuple[Iterator[Trace], list[Trace]]] = []

    def allowed(
        self, tight: float, error: Callable[[Trace], float], suffices: Callable[[float], bool], of_engine: bool = False
    ) -> float:
        """The first tolerance that suffices, else the widest. `error`: of a replay of the step."""
        allowed = tight
        for number in range(REPLAYS):
            if suffices(allowed):
                break
            trace = self._replay(number)[-1]
            if of_engine or self._keeps_the_same(trace):
                allowed = max(allowed, tight + TIMES[self._dtype] * error(trace))
        return allowed

    def is_unknown(self) -> bool:
        """Whether every replay has rejected other samples in this step, so that none shows its rounding."""
        return not any(self._keeps_the_same(self._replay(number)[-1]) for number in range(REPLAYS))

    def _keeps_the_same(self, trace: Trace) -> bool:
        return trace.exact.get("tokens/kept") == self.exact[-1].exact.get("tokens/kept")

    def near(self, kinds: tuple[str, ...] = (), before: bool = False) -> str | None:
        """The first discontinuity, of these kinds or any, that the run may have crossed up to this step or before."""
        self._replay(0)
        for step, kind, margins, rounded in self._margins():
            if kind in (kinds or [kind]) and step < len(self.exact) - before and is_near(margins, rounded):
                return f"{kind} in step {step + 1}"
        return None

    def crossed(self) -> str | None:
        """The first discontinuity that one of the replays may have crossed; its error then isn't one of rounding."""
        for step, kind, margins, rounded in self._margins():
            if is_near(margins, rounded, times=1) if kind == EXPERTS else signs(margins) != signs(rounded):
                return f"{kind} in step {step + 1}"
        return None

    def is_engine_near(self) -> bool:
        """Whether the engine may have chosen other experts for this step's samples."""
        pairs = zip(self.exact[-1].engine, self._replay(0)[-1].engine, strict=True)
        return any(is_near(exact.gaps, rounded.gaps) for exact, rounded in pairs)

    def _margins(self) -> Iterator[tuple[int, str, list[Tensor], list[Tensor]]]:
        for step, exact in enumerate(self.exact):
            for traces in [traces for _, traces in self._replays if step < len(traces)]:
                yield from ((step, kind, own, traces[step].margins[kind]) for kind, own in exact.margins.items())

    def _replay(self, number: int) -> list[Trace]:
        if number == len(self._replays):
            self._replays.append((replayed(self._run, Precision(self._dtype, self._dtype, seed=number)), []))
        steps, traces = self._replays[number]
        while len(traces) < len(self.exact):
            if (trace := next(steps, None)) is None:
                raise Unreplayable("a replay in the run's precision has ended")
            extend(traces, trace)
        return traces


def extend(traces: list[Trace], trace: Trace) -> None:
    """Of earlier steps, only the margins are needed, and only since the replay has restarted from a checkpoint."""
    has_restarted = bool(traces and traces[-1].saved)
    traces[:] = [*(Trace() if has_restarted else Trace(margins=earlier.margins) for earlier in traces), trace]


def is_near(exact: list[Tensor], rounded: list[Tensor], times: float = NEAR) -> bool:
    """Whether the smallest margin is within a multiple of the largest rounding error of all of them."""
    if [len(part) for part in exact] != [len(part) for part in rounded]:  # it has rejected other samples
        return True
    if not sum(map(len, exact)):
        return False
    margins, others = torch.cat(exact), torch.cat(rounded)
    return bool(margins.abs().min() <= times * (margins - others).abs().max())


def signs(margins: list[Tensor]) -> list[list[bool]]:
    return [(part < -1e-12).tolist() for part in margins]  # a tie is 0 but for float64's rounding
