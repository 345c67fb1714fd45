"""Compare each parallel layout with one rank in float32: log-probs, every parameter's gradient and its update."""

import math
import os
import subprocess
import sys
from pathlib import Path

import torch

from gpu.gradients import DENSE, MOE, Case, Outcome, check_repeats, compare, compute, in_fp8
from gpu.models import mesh as one_rank
from gpu.ranks import RANK, RANKS, fits, laid_out, report_memory_outside_torch, together
from gpu.report import Report
from megarl.learner.mesh import Mesh
from megarl.runtime.distributed.rank import LAUNCHER_VARIABLES

KEYS = {
    "TP": "tensor_model_parallel_size",
    "PP": "pipeline_model_parallel_size",
    "VPP": "virtual_pipeline_model_parallel_size",
    "CP": "context_parallel_size",
    "EP": "expert_model_parallel_size",
    "ETP": "expert_tensor_parallel_size",
}
OVERLAP = {"overlap_grad_reduce": True, "overlap_param_gather": True}
DENSE_BF16, MOE_BF16 = Case(DENSE, "bf16"), Case(MOE, "bf16")
SHARED = Case(DENSE, "bf16", "with shared prompts", {"share_prompts": True})
DEEP_EP = Case(MOE, "bf16", "with DeepEP", {"megatron": {"moe_token_dispatcher_type": "flex"}})
# The ranks that a layout leaves over are data-parallel.
LAYOUTS: list[tuple[dict[str, int], list[Case]]] = [
    ({}, [Case(DENSE, "fp32"), DENSE_BF16, Case(DENSE, "bf16", "with overlap", OVERLAP)]),
    (
        {"TP": 2},
        [
            Case(DENSE, "fp32"),
            Case(DENSE, "bf16", "with SP", {"sequence_parallel": True}),
            Case(DENSE, "bf16", "without SP", {"sequence_parallel": False}),
            SHARED,
            *in_fp8(DENSE),
            MOE_BF16,
        ],
    ),
    ({"PP": 2}, [DENSE_BF16, MOE_BF16]),
    (
        {"EP": max(math.gcd(RANKS, 8), 2)},
        [Case(MOE, "fp32"), MOE_BF16, Case(MOE, "bf16", "with overlap", OVERLAP), DEEP_EP, *in_fp8(MOE)],
    ),
    ({"CP": 2}, [DENSE_BF16, SHARED]),
    ({"TP": 2, "EP": 2, "ETP": 1}, [MOE_BF16]),
    ({"PP": 4, "VPP": 2}, [DENSE_BF16]),
    ({"TP": 2, "PP": 2, "CP": 2}, [DENSE_BF16, SHARED]),
    ({"TP": 2, "PP": 2, "EP": 2}, [MOE_BF16]),
]


def run(report: Report) -> None:
    if RANKS == 1:
        report.skipped("layouts", "needs two ranks or more")
        return
    expected = reference(report.folder) if RANK == 0 else {}
    for sizes, cases in LAYOUTS:
        name = " ".join(f"{short}={size}" for short, size in sizes.items()) or f"DP={RANKS}"
        layout = {KEYS[short]: size for short, size in sizes.items()}
        if not fits(layout):
            report.skipped(name, f"doesn't fit {RANKS} ranks")
            continue
        with laid_out(layout) as mesh:
            outcomes = {str(case): _check(report, f"{name}, {case}", case, mesh, layout, expected) for case in cases}
            if RANK == 0 and (default := outcomes.get(str(MOE_BF16))) and (flex := outcomes.get(str(DEEP_EP))):
                with report.attempt(what := f"{name}, DeepEP against the default dispatcher"):
                    compare(report, what, DEEP_EP, default, flex)
            report_memory_outside_torch(report, mesh, name)


def _check(
    report: Report, what: str, case: Case, mesh: Mesh, layout: dict[str, int], expected: dict[str, Outcome]
) -> Outcome | None:
    if refusal := case.refusal():
        report.skipped(what, refusal)
        return None
    found = None
    with together(report, what):
        found = compute(case, report.folder, mesh, layout)
    if found and RANK == 0:
        with report.attempt(what):
            compare(report, what, case, expected[case.model], found)
            if case.model == MOE and case.precision != "fp32":  # in fp32 no fused kernel sums the experts' outputs
                check_repeats(report, what, found)
    return found


def reference(folder: Path) -> dict[str, Outcome]:
    """Return model -> its outcome in float32, from a process that is the only rank of its own job."""
    file = folder / "one_rank.pt"
    alone = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_VARIABLES)}
    subprocess.run([sys.executable, "-m", "gpu.layouts", str(file)], check=True, env=alone)
    return torch.load(file, weights_only=False)


def main() -> None:
    file = Path(sys.argv[1])
    torch.save({model: compute(Case(model, "fp32"), file.parent, one_rank(), {}) for model in (DENSE, MOE)}, file)


if __name__ == "__main__":
    main()
