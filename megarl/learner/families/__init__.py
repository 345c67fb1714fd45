"""The Megatron side of the families whose layers differ from the common decoder's."""

from __future__ import annotations

from megarl.learner.families.builder import Builder
from megarl.learner.families.gemma3 import Gemma3Builder
from megarl.learner.families.gpt_oss import GptOssBuilder
from megarl.models.architecture import Architecture
from megarl.models.gemma3 import Gemma3
from megarl.models.gpt_oss import GptOss

BUILDERS: dict[type[Architecture], type[Builder]] = {
    Architecture: Builder,
    Gemma3: Gemma3Builder,
    GptOss: GptOssBuilder,
}


def builder_of(arch: Architecture) -> Builder:
    return BUILDERS[type(arch)](arch)
