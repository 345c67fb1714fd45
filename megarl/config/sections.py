"""The sections of a configuration and their keys.

Mistakes that show without a model or data set are refused here, in one line that names the key and what would be legal
(`UserError`).
"""

from __future__ import annotations

from pydantic import model_validator

from megarl.config.combined import ALONE, DEFAULT_RECIPE, Sections
from megarl.config.contradictions import contradictions
from megarl.config.data import DataConfig
from megarl.config.environment import ENVIRONMENTS, EnvironmentConfig
from megarl.config.learner import LearnerConfig, LoraConfig
from megarl.config.model import ModelConfig, Precision
from megarl.config.reward import REWARDS, RewardConfig
from megarl.config.rollout import EvalConfig, RolloutConfig
from megarl.config.run import RunConfig
from megarl.config.section import PathText, Section, place
from megarl.config.training import CriticConfig, OptimConfig, ScheduleConfig
from megarl.types import UserError

__all__ = [
    "ALONE",
    "Config",
    "CriticConfig",
    "DEFAULT_RECIPE",
    "DataConfig",
    "ENVIRONMENTS",
    "EnvironmentConfig",
    "EvalConfig",
    "LearnerConfig",
    "LoraConfig",
    "ModelConfig",
    "OptimConfig",
    "PathText",
    "Precision",
    "REWARDS",
    "RewardConfig",
    "RolloutConfig",
    "RunConfig",
    "ScheduleConfig",
    "Section",
    "place",
]


class Config(Sections):
    @model_validator(mode="after")
    def _sections_fit(self) -> Config:
        for contradiction in contradictions(self):
            raise UserError(contradiction)
        return self
