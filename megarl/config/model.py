"""The config section `model`."""

from __future__ import annotations

from typing import Literal

from pydantic import Field, field_serializer, field_validator

from megarl.config.section import Changeable, Checkpointed, PathText, Runtime, Section
from megarl.config.shipped import BUILT_IN, BUILT_IN_MODEL
from megarl.models.storage.hub import pinned_name

Precision = Literal["fp32", "bf16", "fp8"]


class ModelConfig(Section):
    """The policy's starting point."""

    path: Runtime[PathText] = Field(  # it may move; its files must be the same
        description="Hugging Face folder or hub id (ORG/NAME or ORG/NAME@REVISION); built-in: the quick start's model"
    )
    precision: Checkpointed[Precision] = Field(
        "fp32", description="precision of learner and engines; fp8: in the learner only, the rest is bf16"
    )
    reference: Changeable[PathText | None] = Field(
        None, description="KL reference or teacher, with the same tokenizer; null: the initial policy"
    )

    @field_validator("path", "reference")
    @classmethod
    def _find_built_in(cls, path: str | None) -> str | None:
        return str(BUILT_IN_MODEL) if path == BUILT_IN else path

    @field_serializer("path", "reference")
    def _as_given(self, path: str | None) -> str | None:
        return BUILT_IN if path == str(BUILT_IN_MODEL) else path and pinned_name(path)
