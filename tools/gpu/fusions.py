"""On one rank: each fusion on against off, bf16 and FP8 gradients against float32, and an MoE scored twice."""

from gpu.gradients import DENSE, MOE, Case, Outcome, check_repeats, compare, compute, in_fp8
from gpu.models import mesh
from gpu.report import Report

EVERYWHERE = ("bias_activation_fusion", "gradient_accumulation_fusion", "apply_rope_fusion")
FUSIONS = {DENSE: EVERYWHERE, MOE: (*EVERYWHERE, "moe_permute_fusion", "moe_grouped_gemm")}  # of TransformerConfig


def run(report: Report) -> None:
    for model in FUSIONS:
        with report.attempt(model):
            exact = _outcome(report, Case(model, "fp32"))
            for case in (Case(model, "bf16"), *in_fp8(model)):
                if refusal := case.refusal():
                    report.skipped(str(case), refusal)
                    continue
                with report.attempt(str(case)):
                    found = _outcome(report, case)
                    compare(report, f"{case} against fp32", case, exact, found)
                    if model == MOE:
                        check_repeats(report, str(case), found)
                    if case.precision == "bf16":
                        _against_off(report, case, found)


def _against_off(report: Report, case: Case, fused: Outcome) -> None:
    with report.attempt(what := f"{case}, share_prompts on against off"):
        shared = Case(case.model, case.precision, keys={"share_prompts": True})
        compare(report, what, case, fused, _outcome(report, shared))
    defaults = case.learner(report.folder, mesh(), {}).policy.module.config
    for fusion in FUSIONS[case.model]:
        what = f"{case}, {fusion} on against off"
        if not getattr(defaults, fusion):
            report.skipped(what, "it is off on this machine")
            continue
        with report.attempt(what):
            off = Case(case.model, case.precision, keys={"megatron": {fusion: False}})
            compare(report, what, case, _outcome(report, off), fused)


def _outcome(report: Report, case: Case) -> Outcome:
    return compute(case, report.folder, mesh(), {}, update=False)
