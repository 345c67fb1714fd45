"""Compares a run with its replay in float64.

A quantity passes if it is within a tight tolerance. If it isn't, the run is replayed in its own precision, and the
quantity passes within a multiple of that replay's distance from float64: transformers' own rounding error. If it needs
much of its own size for that, it is unchecked.

What still fails is a difference, unless the replay has by that step come within rounding of a discontinuity, such as a
clip bound or a tie between experts. The run may be on its other side, so from there on it is unchecked.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file
from torch import Tensor

from oracle import lora
from oracle.checkpoints import first_moments, has_moments
from oracle.margins import REJECTION
from oracle.network import Weights, load, network_in, weights_of
from oracle.precision import Precision
from oracle.records import Run
from oracle.report import Inconsistent, Report, Unreplayable
from oracle.rounding import Rounding, extend
from oracle.trace import EXPERTS, Estimate, Trace
from oracle.training import replayed

# The tight tolerances, which spare most fp32 runs a second replay.
OF_METRICS = 2e-5  # relative to the value, or to the norm of its parts
FLOOR = 3e-7  # absolute: a few roundings of a log-prob in float32
OF_LOGPROBS = 3e-5  # nats
OF_CHANGE = 3e-4  # of a tensor, relative to the norm of its change
ULP = 2**-23  # of a tensor, relative to its norm: what storing it in float32 costs in each step
OF_FP8 = 1.3  # times transformers' mean error under the same quantization, for an engine's
MOST = {torch.float32: 0.05, torch.bfloat16: 0.5}  # the share of a gradient or a change that may pass as rounding


def compare(run: Run) -> Report:
    with _quietly_on_one_thread():
        return Comparison(run).report()


class Comparison:
    def __init__(self, run: Run) -> None:
        self._run, self._report, self._where = run, Report(), ""
        self._dtype = torch.float32 if run.config.model.precision == "fp32" else torch.bfloat16
        self._rounding = Rounding(run, self._dtype)

    def report(self) -> Report:
        """It ends with the first step that has differences, which later ones would only repeat."""
        report, traces = self._report, replayed(self._run, Precision(self._dtype))
        try:
            for stage, steps in self._run.stages():
                self._stage(stage, steps, traces)
        except Inconsistent as reason:
            report.differences.append(f"{self._where}: {reason}")
        except Unreplayable as reason:
            report.unchecked.append(f"from {self._where} on: {reason}")
        return report

    def _stage(self, stage: Run, steps: range, traces: Iterator[Trace]) -> None:
        """In bf16, numbers are compared up to the first checkpoint whose moments hold a gradient."""
        report, has_gradient, is_done = self._report, False, False
        if not steps:
            report.unchecked.append(f"{stage.folder.name} has recorded no step")
        for step in steps:
            if report.differences:
                return
            self._where = f"step {step + 1}" + ("" if stage is self._run else f" of {stage.folder.name}")
            extend(self._rounding.exact, trace := next(traces))
            if not is_done or stage.config.recipe.rejection == "none":  # else they depend on the weights
                self._counts(stage.metrics[step], trace)
            if is_done:
                continue
            is_quantized = any(expected.of_fp8 is not None for expected in trace.engine)
            (self._quantized_engine if is_quantized else self._engine)(stage.config.rollout, trace)
            for name, estimate in trace.metrics.items():
                self._metric(name, stage.metrics[step].get(name, math.nan), estimate)
            name = f"step_{step + 1:06d}"
            if self._dtype == torch.float32:
                self._exports(stage.folder / "exports" / name)
                if step + 1 == stage.config.run.steps:
                    self._exports(stage.folder)
                continue
            has_gradient = any(moment.any() for moment in trace.moments["policy"].values())
            if is_done := has_gradient and has_moments(stage.folder / "checkpoints" / name):
                self._moments(stage.folder / "checkpoints" / name, trace)
        if has_gradient and not is_done and not report.differences:
            report.unchecked.append(f"the gradients of {stage.folder.name}: it has no fully_reshardable checkpoint")

    def _counts(self, recorded: dict, trace: Trace) -> None:
        """Another choice of experts can move a log-prob by a nat, and so its response across a rejection bound."""
        kinds = (REJECTION, EXPERTS) if REJECTION in trace.margins else (REJECTION,)
        for name, value in trace.exact.items():
            if not math.isclose(found := recorded.get(name, math.nan), value, rel_tol=1e-12):
                self._differs(f"{name} is {found:.9g}, not {value:.9g}", kinds=kinds)

    def _metric(self, name: str, recorded: float, exact: Estimate) -> None:
        def rounding(trace: Trace) -> float:
            return max(distance(trace.metrics[name].parts, exact.parts), abs(trace.metrics[name].value - exact.value))

        is_norm = "grad_norm" in name  # a loss or a KL may well be 0
        size = exact.value if is_norm else max(abs(exact.value), float(exact.parts.norm()))
        line, error = f"{name} is {recorded:.7g}, not {exact.value:.7g}", abs(recorded - exact.value)
        self._check(name, line, error, OF_METRICS * size + FLOOR, size + 100 * FLOOR if is_norm else math.inf, rounding)

    def _engine(self, rollout, exact: Trace) -> None:
        def worst(slack: float) -> tuple[float, str]:
            found = [(0.0, "")]
            for expected in exact.engine:
                errors = expected.errors(rollout, slack).nan_to_num(math.inf)
                found.append((float(errors.max()), f"{expected.names[errors.argmax()]} (version {expected.version})"))
            return max(found)

        def rounding(trace: Trace) -> float:
            return max(own.rounding(other) for own, other in zip(exact.engine, trace.engine, strict=True))

        allowed = self._rounding.allowed(OF_LOGPROBS, rounding, lambda slack: worst(slack)[0] <= slack)
        error, token = worst(allowed)
        line = f"the engine's log-prob of {token} is off by {error:.3g}"
        self._note("engine", error / allowed)
        if error > allowed and self._rounding.is_engine_near():  # which later steps don't depend on
            self._report.unchecked.append(f"{self._where}: a choice of experts is within rounding, and {line}")
        elif error > allowed:
            self._differs(f"{line} ({allowed:.3g} allowed)", before=True)
        elif allowed > OF_LOGPROBS and self._dtype == torch.float32:
            self._check_rounding(line)

    def _quantized_engine(self, rollout, exact: Trace) -> None:
        """By the mean: the largest error of so much rounding is noise."""
        error = float(torch.cat([expected.errors(rollout, 0) for expected in exact.engine]).mean())
        theirs = float(torch.cat([expected.of_fp8 for expected in exact.engine]).mean())
        self._note("engine", error / (OF_FP8 * theirs))
        if not error <= OF_FP8 * theirs:
            self._differs(f"the engine's log-probs are off by {error:.3g}, transformers' in FP8 by {theirs:.3g}")

    def _exports(self, folder: Path) -> None:
        initial, settings = network_in(self._run.model).weights, self._run.config.learner.lora
        if (folder / "hf").is_dir():
            self._tensors("hf", weights_of(load(folder / "hf")), initial, lambda trace: trace.weights)
        if (folder / "adapter").is_dir():
            stored = load_file(folder / "adapter/adapter_model.safetensors")
            stored = {name[name.index("layers.") :]: tensor for name, tensor in stored.items()}
            first = lora.as_exported(initial, lora.new_adapters(initial, settings)) if settings else {}
            self._tensors("adapter", stored, first, lambda trace: trace.adapters)

    def _moments(self, checkpoint: Path, exact: Trace) -> None:
        for model, moments in exact.moments.items():
            folder = checkpoint if model == "policy" else checkpoint / model
            stored = first_moments(folder, moments, network_in(self._run.model))
            zeros = {name: torch.zeros_like(moment) for name, moment in moments.items()}
            self._tensors(f"the {model}'s first moment", stored, zeros, lambda trace, of=model: trace.moments[of])

    def _tensors(self, kind: str, stored: Weights, initial: Weights, of: Callable[[Trace], Weights]) -> None:
        """Tensor by tensor; of those that fail, the first is reported."""
        exact, report = of(self._rounding.exact[-1]), self._report
        if stored.keys() != exact.keys():
            raise Inconsistent(f"{kind} lacks or adds {min(stored.keys() ^ exact.keys())}")

        def rounding(name: str, trace: Trace) -> float:
            return distance(of(trace).get(name, initial[name]), exact[name])  # a replay may have had no update yet

        differences, unchecked = len(report.differences), len(report.unchecked)
        for name, tensor in exact.items():
            change, error = distance(tensor, initial[name]), distance(tensor, stored[name])
            storing = ULP * float(tensor.norm()) * len(self._rounding.exact)
            line = f"{kind}: {name} is off by {error:.3g}, and has changed by {change:.3g}"
            self._check(
                kind, line, error, OF_CHANGE * change + storing, change + 100 * storing, partial(rounding, name)
            )
        for lines, first in ((report.differences, differences), (report.unchecked, unchecked)):
            if len(lines) > first + 1:
                lines[first:] = [f"{lines[first]}; likewise {len(lines) - first - 1} more tensors"]

    def _check(self, kind: str, line: str, error: float, tight: float, size: float, rounding: Callable) -> None:
        """`rounding`: how far a replay's trace is off."""
        allowed = self._rounding.allowed(tight, rounding, lambda allowed: error <= allowed)
        self._note(kind, error / allowed if allowed else error)
        if not error <= allowed:
            self._differs(f"{line} ({allowed:.3g} allowed)")
        elif allowed > tight:
            if self._dtype == torch.float32:
                self._check_rounding(line)
            if error > MOST[self._dtype] * size:
                self._report.unchecked.append(f"{self._where}: {line}, which rounding alone can explain")

    def _check_rounding(self, line: str) -> None:
        """In bf16 some token always crosses a discontinuity, which is then a part of transformers' own error."""
        if jump := self._rounding.crossed():
            raise Unreplayable(f"{jump} is within rounding, and {line}")

    def _differs(self, line: str, **which) -> None:
        if jump := self._rounding.near(**which):
            raise Unreplayable(f"{jump} is within rounding, and {line}")
        self._report.differences.append(f"{self._where}: {line}")

    def _note(self, kind: str, share: float) -> None:
        self._report.compared[kind] = max(self._report.compared.get(kind, 0.0), share)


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
