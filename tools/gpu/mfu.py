"""Time updates on all ranks, in bf16 and FP8: a dense model with data parallelism, an MoE with expert parallelism."""

import math

from gpu.gradients import DENSE, MOE, Case, in_fp8
from gpu.ranks import RANKS, laid_out, report_memory_outside_torch, together
from gpu.report import Report
from gpu.steps import measure_on


def run(report: Report) -> None:
    dense, experts = (DENSE, MOE) if report.toy else ("1.5B", "30B-A3B, 4 layers")
    for model, layout in ((dense, {}), (experts, {"expert_model_parallel_size": math.gcd(RANKS, 8)})):
        with laid_out(layout) as mesh:
            report.number(f"{model}: layout", mesh.layout)
            for case in (Case(model, "bf16"), *in_fp8(model)):
                what = f"{model} {case.precision} {case.note}".strip()
                if refusal := case.refusal():
                    report.skipped(what, refusal)
                    continue
                with together(report, what):
                    measure_on(mesh, report, what, model, case.precision, layout | case.keys)
            report_memory_outside_torch(report, mesh, model)
