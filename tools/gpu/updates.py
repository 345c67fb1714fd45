"""Time the learner's update at 0.5B and 1.5B parameters: with each kind of layers, in FP8, and with a shared prompt."""

import torch

from gpu.report import Report
from gpu.steps import measure, measure_sharing
from megarl.ops.implementation import uses_transformer_engine

FP8_RECIPES = ("blockwise", "tensorwise")


def run(report: Report) -> None:
    has_transformer_engine = uses_transformer_engine(torch.bfloat16)
    has_fp8 = has_transformer_engine and torch.cuda.get_device_capability() >= (9, 0)
    for size in ("toy",) if report.toy else ("0.5B", "1.5B"):
        measure(report, f"{size}, own layers", size, "bf16", {"attention_backend": "varlen"})
        if has_transformer_engine:
            measure(report, f"{size}, Transformer Engine", size, "bf16", {})
        for recipe in FP8_RECIPES if has_fp8 else ():
            measure(report, f"{size}, FP8 {recipe}", size, "fp8", {"fp8_recipe": recipe})
    if not has_transformer_engine:
        report.skipped("Transformer Engine", "it is not installed, or has no kernels for this device")
    with report.attempt("shared prompts"):
        measure_sharing(report, "toy" if report.toy else "0.5B")
