"""The config section `model`."""

from typing import Literal

from pydantic import Field, FieldSerializationInfo, field_serializer, field_validator

from megarl.config.section import Changeable, Checkpointed, PathText, Runtime, Section
from megarl.config.shipped import BUILT_IN, BUILT_IN_MODEL
from megarl.models.storage.hub import pinned_name

Precision = Literal["fp32", "bf16", "fp8"]


class ModelConfig(Section):
    """The policy's starting point."""

    path: Runtime[PathText] = Field(  # it may move; its files must be the same
        description="Hugging Face folder or hub id (ORG/NAME or ORG/NAME@REVISION) of a model or a PEFT adapter; "
        "built-in: the quick start's model"
    )
    precision: Checkpointed[Precision] = Field(
        "fp32",
        description="precision of learner and engines; fp8: in the learner only, the rest is bf16; if unset, bf16 on "
        "GPUs that have it",
    )
    reference: Changeable[PathText | None] = Field(
        None, description="KL reference or teacher, with the same tokenizer; null: the initial policy"
    )
    base: Runtime[PathText | None] = Field(
        None, description="if path is an adapter, the model to merge it into; null: the one that it names"
    )
    merge_rounding: Checkpointed[Literal["stochastic", "nearest"]] = Field(
        "stochastic", description="how an adapter to train from is merged into bf16; nearest drops small changes"
    )
    adapter_processor: bool = Field(
        True, description="if path is an adapter, use its chat template and image settings; false: the base model's"
    )
    _adapter: str | None = None

    @property
    def adapter(self) -> str | None:
        """The folder of the adapter to merge into `path`; see `on_base`."""
        return self._adapter

    def on_base(self, folder: str) -> ModelConfig:
        """Return the section of an adapter with its base model as `path`, which has the configuration and tokenizer.

        A dump names the adapter again. As a key of its own, it would be merged twice into an export that replaces path.
        """
        resolved = self.model_copy(update={"path": folder, "base": folder})
        resolved._adapter = self.path
        return resolved

    @field_validator("path", "reference", "base")
    @classmethod
    def _find_built_in(cls, path: str | None) -> str | None:
        return str(BUILT_IN_MODEL) if path == BUILT_IN else path

    @field_serializer("path", "reference", "base")
    def _as_given(self, path: str | None, info: FieldSerializationInfo) -> str | None:
        if self._adapter and info.field_name == "path":
            path = self._adapter
        return BUILT_IN if path == str(BUILT_IN_MODEL) else path and pinned_name(path)
