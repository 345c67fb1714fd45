"""Compares a run with its replay in float64.

A quantity passes if it is within a tight tolerance. If it isn't, the run is replayed in its own precision, and the
quantity passes within a multiple of that replay's distance from float64: transformers' own rounding error. If it needs
much of its own size for that, it is unchecked.

What still fails is a difference, unless the replay has come within rounding of a discontinuity, such as a clip bound or
a tie between experts. The run may be on its other side. That changes the terms of some tokens, so it excuses an error
of at most half of the quantity, and the step is then unchecked. A larger error is a difference all the same.

In fp32 the replay is one trajectory, so all steps after an unchecked one are, too. In bf16 it would drift away from the
run. There, each checkpoint's master weights and moments are compared, and every replay goes on from them.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file
from torch import Tensor

from oracle import lora
from oracle.checkpoints import FIRST, MASTER, SECOND
from oracle.margins import REJECTION
from oracle.network import Weights, load, network_in, weights_of
from oracle.precision import Precision
from oracle.records import Run
from oracle.report import Inconsistent, Report, Unreplayable
from oracle.rounding import NEAR, TIMES, Rounding, extend
from oracle.shares import has_shares, wrong_shares
from oracle.trace import EXPERTS, Estimate, Trace
from oracle.trainable import Saved
from oracle.training import replayed

# The tight tolerances, which spare most fp32 runs a second replay.
OF_METRICS = 2e-5  # relative to the value, or to the norm of its parts
FLOOR = 3e-7  # absolute: a few roundings of a log-prob in float32
OF_LOGPROBS = 3e-5  # nats
OF_CHANGE = 3e-4  # of a tensor, relative to the norm of its change
ULP = 2**-23  # of a tensor, relative to its norm: what storing it in float32 costs in each step
OF_FP8 = 1.3  # times transformers' mean error under the same quantization, for an engine's
MOST = {torch.float32: 0.05, torch.bfloat16: 0.5}  # the share of a gradient or a change that may pass as rounding
OF_JUMPS = 0.5  # the share of a quantity that a discontinuity may excuse, beyond its tolerance
NAT = 1.0  # stands for the size of a KL, and of the mean error of log-probs: another expert can move a token's so far
TINY = 1e-30  # float32 underflows not far below, which the square of a gradient can reach


def compare(run: Run, last: float) -> Report:
    with _quietly_on_one_thread():
        return Comparison(run, last).report()


class Comparison:
    def __init__(self, run: Run, last: float) -> None:
        self._run, self._last, self._report, self._where = run, last, Report(), ""
        self._dtype = torch.float32 if run.config.model.precision == "fp32" else torch.bfloat16
        self._rounding = Rounding(run, self._dtype)
        self._excused: list[str] = []  # in this step, by a discontinuity

    def report(self) -> Report:
        """It ends with the first step that has differences, which later ones would only repeat."""
        report, traces = self._report, replayed(self._run, Precision(self._dtype))
        try:
            for stage, steps in self._run.stages():  # first: they need no replay, which may end early
                for step in self._steps(stage, steps) if has_shares(stage) else ():
                    report.differences += [f"{self._where}: {line}" for line in wrong_shares(stage, step)]
                    self._note("shares", float(bool(report.differences)))
            for stage, steps in self._run.stages():
                self._stage(stage, steps, traces)
        except Inconsistent as reason:
            report.differences.append(f"{self._where}: {reason}")
        except Unreplayable as reason:
            report.unchecked.append(f"from {self._where} on: {reason}")
        return report

    def _steps(self, stage: Run, steps: range) -> Iterator[int]:
        for step in takewhile(lambda _: not self._report.differences, steps):
            self._where = f"step {step + 1}" + ("" if stage is self._run else f" of {stage.folder.name}")
            yield step

    def _stage(self, stage: Run, steps: range, traces: Iterator[Trace]) -> None:
        report, has_gradient, has_saved = self._report, False, False
        if not steps:
            report.unchecked.append(f"{stage.folder.name} has recorded no step")
        for step in self._steps(stage, steps):
            extend(self._rounding.exact, trace := next(traces))
            self._excused = []
            self._step(stage, step, trace)
            if self._excused and not report.differences:
                if not trace.saved:
                    raise Unreplayable(self._excused[0])
                report.unchecked.append(f"{self._where}: {self._excused[0]}")
            has_gradient |= any(one.value for name, one in trace.metrics.items() if "grad_norm" in name)
            has_saved |= has_gradient and bool(trace.saved)
        if self._dtype != torch.float32 and has_gradient and not has_saved and not report.differences:
            report.unchecked.append(f"the gradients of {stage.folder.name}: it has no fully_reshardable checkpoint")

    def _step(self, stage: Run, step: int, trace: Trace) -> None:
        self._counts(stage.metrics[step], trace)
        has_other_samples = bool(self._excused)
        if step >= self._last:
            return
        is_quantized = any(expected.of_fp8 is not None for expected in trace.engine)
        (self._quantized_engine if is_quantized else self._engine)(stage.config.rollout, trace)
        if has_other_samples:
            return
        for name, estimate in trace.metrics.items():
            self._metric(name, stage.metrics[step].get(name, math.nan), estimate)
        for model, saved in trace.saved.items():
            self._state(model, saved)
        if self._dtype == torch.float32:
            self._exports(stage.folder / f"exports/step_{step + 1:06d}")
            if step + 1 == stage.config.run.steps:
                self._exports(stage.folder)

    def _counts(self, recorded: dict, trace: Trace) -> None:
        """Another choice of experts can move a log-prob by a nat, and so its response across a rejection bound."""
        kinds = (REJECTION, EXPERTS)
        for name, value in trace.exact.items():
            if not math.isclose(found := recorded.get(name, math.nan), value, rel_tol=1e-12):
                self._differs(f"{name} is {found:.9g}, not {value:.9g}", REJECTION in trace.margins, kinds=kinds)

    def _metric(self, name: str, recorded: float, exact: Estimate) -> None:
        def rounding(trace: Trace) -> float:
            return max(distance(trace.metrics[name].parts, exact.parts), abs(trace.metrics[name].value - exact.value))

        is_norm = "grad_norm" in name  # a loss or a KL may well be 0
        size = exact.value if is_norm else max(abs(exact.value), float(exact.parts.norm()))
        line, error = f"{name} is {recorded:.7g}, not {exact.value:.7g}", abs(recorded - exact.value)
        most = size + 100 * FLOOR if is_norm else math.inf
        allowed = self._allowed(name, line, error, OF_METRICS * size + FLOOR, most, rounding)
        if not error <= allowed:
            is_small = self._is_small(error, allowed, NAT if name.startswith("policy/kl") else size)
            self._differs(f"{line} ({allowed:.3g} allowed)", is_small)

    def _engine(self, rollout, exact: Trace) -> None:
        def worst(slack: float) -> tuple[float, str]:
            found = [(0.0, "")]
            for expected in exact.engine:
                errors = expected.errors(rollout, slack).nan_to_num(math.inf)
                found.append((float(errors.max()), f"{expected.names[errors.argmax()]} (version {expected.version})"))
            return max(found)

        def rounding(trace: Trace) -> float:
            return max(own.rounding(other) for own, other in zip(exact.engine, trace.engine, strict=True))

        allowed = self._rounding.allowed(OF_LOGPROBS, rounding, lambda slack: worst(slack)[0] <= slack, True)
        error, token = worst(allowed)
        line = f"the engine's log-prob of {token} is off by {error:.3g}"
        self._note("engine", error / allowed)
        if error > allowed:
            mean = float(torch.cat([expected.errors(rollout, allowed) for expected in exact.engine]).mean())
            is_small = mean <= OF_JUMPS * NAT
            if is_small and self._rounding.is_engine_near():  # which later steps don't depend on
                self._report.unchecked.append(f"{self._where}: a choice of experts is within rounding, and {line}")
            else:
                self._differs(f"{line} ({allowed:.3g} allowed)", is_small, before=True)
        elif allowed > OF_LOGPROBS and self._dtype == torch.float32:
            self._check_rounding(line)

    def _quantized_engine(self, rollout, exact: Trace) -> None:
        """By the mean: the largest error of so much rounding is noise."""
        error = float(torch.cat([expected.errors(rollout, 0) for expected in exact.engine]).mean())
        theirs = float(torch.cat([expected.of_fp8 for expected in exact.engine]).mean())
        self._note("engine", error / (OF_FP8 * theirs))
        if not error <= OF_FP8 * theirs:
            line = f"the engine's log-probs are off by {error:.3g}, transformers' in FP8 by {theirs:.3g}"
            self._differs(line, error <= OF_FP8 * theirs + OF_JUMPS * NAT)

    def _exports(self, folder: Path) -> None:
        initial, settings = network_in(self._run.model).weights, self._run.config.learner.lora
        if (folder / "hf").is_dir():
            self._tensors("hf", weights_of(load(folder / "hf")), initial, lambda trace: trace.weights)
        if (folder / "adapter").is_dir():
            stored = load_file(folder / "adapter/adapter_model.safetensors")
            stored = {lora.exported_name(name): tensor for name, tensor in stored.items()}
            first = lora.as_exported(initial, lora.new_adapters(initial, settings), settings) if settings else {}
            self._tensors("adapter", stored, first, lambda trace: trace.adapters)

    def _state(self, model: str, saved: Saved) -> None:
        """The first moments hold the gradients. After one update, the rest follows from them exactly. After several it
        is compared as a whole: Adam makes a full step of a tiny gradient, whose sign rounding may decide."""
        zeros = {name: torch.zeros_like(moment) for name, moment in saved.found[FIRST].items()}
        kind = f"the {model}'s first moment"  # it takes in a tenth of a gradient, and of the floor of its norm
        self._tensors(kind, saved.found[FIRST], zeros, lambda trace: trace.saved[model].replayed[FIRST], FLOOR / 10)
        for key, kind, before in ((SECOND, "second moment", zeros), (MASTER, "master weights", saved.before[MASTER])):
            kind = f"the {model}'s {kind}"
            if saved.implied:
                self._tensors(kind, saved.found[key], before, lambda _, key=key: saved.implied[key], is_exact=True)
            else:
                whole = partial(as_one, root=key == SECOND)
                self._tensors(kind, whole(saved.found[key]), whole(before), partial(_replayed, whole, model, key))

    def _tensors(
        self, kind: str, stored: Weights, initial: Weights, of: Callable, floor: float = TINY, is_exact: bool = False
    ) -> None:
        """Tensor by tensor; of those that fail, the first is reported. `of`: a trace's tensors. `is_exact`: they have
        no rounding error but that of storing them."""
        exact, unchecked = of(self._rounding.exact[-1]), self._report.unchecked
        if stored.keys() != exact.keys():
            raise Inconsistent(f"{kind} lacks or adds {min(stored.keys() ^ exact.keys())}")

        def rounding(name: str, trace: Trace) -> float:
            return distance(of(trace)[name], exact[name])

        first, changes, failed = len(unchecked), [], []
        for name, tensor in exact.items():
            change, error = distance(tensor, initial[name]), distance(tensor, stored[name])
            storing = ULP * float(tensor.norm()) * (2 if is_exact else len(self._rounding.exact)) + floor
            line = f"{kind}: {name} is off by {error:.3g}, and has changed by {change:.3g}"
            tight, size = OF_CHANGE * change + storing, change + 100 * storing
            allowed = self._allowed(kind, line, error, tight, size, None if is_exact else partial(rounding, name))
            changes.append(change)
            if not error <= allowed:
                failed.append((f"{line} ({allowed:.3g} allowed)", error, allowed))
        if len(unchecked) > first:
            unchecked[first:] = [likewise(unchecked[first:])]
        if failed:  # one token's other expert can be most of a small tensor's gradient, but not of the model's
            lines, errors, limits = zip(*failed, strict=True)
            sizes = (math.hypot(*values) for values in (errors, limits, changes))
            self._differs(likewise(lines), not is_exact and self._is_small(*sizes))

    def _allowed(self, kind: str, line: str, error: float, tight: float, size: float, rounding: Callable | None):
        """Return the tolerance. `rounding`: how far a replay's trace is off."""
        allowed = self._rounding.allowed(tight, rounding, lambda allowed: error <= allowed) if rounding else tight
        self._note(kind, error / allowed)
        if tight < error <= allowed:
            if self._dtype == torch.float32:
                self._check_rounding(line)
            if error > MOST[self._dtype] * size and not self._excused:
                self._report.unchecked.append(f"{self._where}: {line}, which rounding alone can explain")
        return allowed

    def _check_rounding(self, line: str) -> None:
        """In bf16 some token always crosses a discontinuity, which is then a part of transformers' own error."""
        if jump := self._rounding.crossed():
            self._excused.append(f"{jump} is within rounding, and {line}")

    def _is_small(self, error: float, allowed: float, size: float) -> bool:
        """Whether a discontinuity can have caused it. For a quantity below its rounding error, that is the measure."""
        size = max(size, NEAR * allowed) if size < allowed / TIMES[self._dtype] else size
        return error <= allowed + OF_JUMPS * size or self._rounding.is_unknown()

    def _differs(self, line: str, is_small: bool, **which) -> None:
        if is_small and (jump := self._rounding.near(**which)):
            self._excused.append(f"{jump} is within rounding, and {line}")
        else:
            self._report.differences.append(f"{self._where}: {line}")

    def _note(self, kind: str, share: float) -> None:
        self._report.compared[kind] = max(self._report.compared.get(kind, 0.0), share)


def likewise(lines: Sequence[str]) -> str:
    return lines[0] + f"; likewise {len(lines) - 1} more tensors" * (len(lines) > 1)


def as_one(tensors: Weights, root: bool) -> Weights:
    whole = torch.cat([tensor.double().flatten() for tensor in tensors.values()])
    return {"the whole model": whole.sqrt() if root else whole}


def _replayed(whole: Callable[[Weights], Weights], model: str, key: str, trace: Trace) -> Weights:
    return whole(trace.saved[model].replayed[key])


def distance(one: Tensor, other: Tensor) -> float:
    return float((one.double() - other.double()).norm()) if one.shape == other.shape else math.inf


@contextmanager
def _quietly_on_one_thread() -> Iterator[None]:
    logging = transformers.utils.logging
    threads, verbosity, has_bars = torch.get_num_threads(), logging.get_verbosity(), logging.is_progress_bar_enabled()
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        with torch.enable_grad(), torch.random.fork_rng([]):
            yield
    finally:
        torch.set_num_threads(threads)
        logging.set_verbosity(verbosity)
        if has_bars:
            logging.enable_progress_bar()
