"""The training jobs. Each is a command, and a value of run.job."""

from typing import Literal, NamedTuple

JobName = Literal["train", "sft", "dpo"]
OFFLINE_JOBS = ("sft", "dpo")  # they learn from written responses, and sample nothing
JOBS = ("train", *OFFLINE_JOBS)


class Rates(NamedTuple):
    """A job's default optim.lr. Adapters need about ten times the rate of full training."""

    full: float
    lora: float

    def of(self, has_lora: bool) -> float:
        return self.lora if has_lora else self.full


LEARNING_RATES = {"train": Rates(1e-6, 1e-5), "sft": Rates(2e-5, 2e-4), "dpo": Rates(1e-6, 1e-5)}
