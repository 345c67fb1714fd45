"""The config section `reward`."""

from __future__ import annotations

import re

from pydantic import Field, field_validator, model_validator

from megarl.config.section import Section
from megarl.plugins.loader import FUNCTION, gives_scores, terms
from megarl.types import UserError

REWARDS = ("math", "math_verify", "countdown", "format")


class RewardConfig(Section):
    """The verifier."""

    name: str = Field(
        "math",
        description="math | math_verify (the plain library) | countdown | format | module:function of yours | "
        "a weighted sum: math + 0.2 * format",
    )
    correct_at: float = Field(
        1.0,
        description="score from which a response counts as correct, in filters and pass rates; for a sum, or your own "
        "function or environment",
    )
    grade_truncated: bool = Field(
        False, description="let your function judge truncated and empty responses too; false: they are worth 0"
    )
    lenient: bool = Field(
        False, description="math: without a box, take the last expression, as the paper's grader does"
    )
    workers: int | None = Field(
        None, ge=1, description="processes that check answers with computer algebra; null: one for every four cores"
    )
    cpu_seconds: float = Field(2.0, gt=0, description="limit of CPU time for one answer")
    memory_mib: int = Field(2048, ge=512, description="limit of a worker's address space")
    recycle_after: int = Field(2000, ge=1, description="answers that a worker checks before a fresh one replaces it")

    @field_validator("name")
    @classmethod
    def _reward_exists(cls, name: str) -> str:
        for part in terms(name):
            if part not in REWARDS and not re.fullmatch(FUNCTION, part):
                raise ValueError(f"there is {', '.join(REWARDS)}, or a function of yours as module:function")
        return name

    @model_validator(mode="after")
    def _lenience_is_for_math(self) -> RewardConfig:
        if self.lenient and "math" not in terms(self.name):
            raise UserError(f"reward.lenient=true is for reward.name=math, not for {self.name}; use false")
        if self.grade_truncated and not gives_scores(self.name):
            raise UserError(f"reward.grade_truncated is for a function of yours, not for {self.name}; remove it")
        return self
