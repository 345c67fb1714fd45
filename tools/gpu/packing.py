"""A model with gated delta nets, packed against unpacked and against float32.

In bf16 on a GPU it runs flash-linear-attention's kernels, which must start every packed sequence from an empty state.
"""

from gpu.gradients import HYBRID, Case, Outcome, compare, passes
from gpu.models import make_batch, make_config, make_learner, random_model
from gpu.report import Report
from megarl.learner.model import check_options
from megarl.models.family import read_hf_config

LENGTHS = [7, 64, 65, 66, 150, 9, 129, 30]  # around the kernels' chunks of 64 tokens


def run(report: Report) -> None:
    with report.attempt("delta net"):
        exact = _outcome(report, "fp32", packing=False)
        compare(report, "fp32, packed against unpacked", Case(HYBRID, "fp32"), exact, _outcome(report, "fp32", True))
        packed, unpacked = (_outcome(report, "bf16", packing) for packing in (True, False))
        compare(report, "bf16, packed against unpacked", Case(HYBRID, "bf16"), unpacked, packed)
        compare(report, "bf16, packed against fp32", Case(HYBRID, "bf16"), exact, packed)
        report.at_most("bf16, scored twice", float((packed.logprobs - packed.again).abs().max()), 0.0, "nats")


def _outcome(report: Report, precision: str, packing: bool) -> Outcome:
    folder = random_model(HYBRID, report.folder)
    config = make_config(folder, precision, 16, max(LENGTHS), learner={"packing": packing})
    check_options(config.learner, config.model.precision, read_hf_config(folder))  # a GPU without the kernels fails
    learner = make_learner(config, shard_optimizer=False)
    return passes(learner, make_batch(LENGTHS, 4, learner.arch.vocab_size))
