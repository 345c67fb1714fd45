"""The Megatron side of the families whose layers differ from the common decoder's."""

from megarl.learner.families.builder import Builder
from megarl.learner.families.deepseek_v3 import DeepseekV3Builder
from megarl.learner.families.gemma3 import Gemma3Builder
from megarl.learner.families.gemma4 import Gemma4Builder
from megarl.learner.families.gpt_oss import GptOssBuilder
from megarl.learner.families.nemotron_h import NemotronHBuilder
from megarl.learner.families.qwen3_5 import Qwen3_5Builder
from megarl.learner.families.qwen4 import Qwen4Builder
from megarl.models.architecture import Architecture
from megarl.models.families.deepseek_v3 import DeepseekV3
from megarl.models.families.gemma3 import Gemma3
from megarl.models.families.gemma4 import Gemma4
from megarl.models.families.gpt_oss import GptOss
from megarl.models.families.nemotron_h import NemotronH
from megarl.models.families.qwen3_5 import Qwen3_5
from megarl.models.families.qwen4 import Qwen4

BUILDERS: dict[type[Architecture], type[Builder]] = {
    Architecture: Builder,
    DeepseekV3: DeepseekV3Builder,
    Gemma3: Gemma3Builder,
    Gemma4: Gemma4Builder,
    GptOss: GptOssBuilder,
    NemotronH: NemotronHBuilder,
    Qwen3_5: Qwen3_5Builder,
    Qwen4: Qwen4Builder,
}


def builder_of(arch: Architecture) -> Builder:
    """Return the builder of the nearest class that has one. Most families need only the common one."""
    return next(BUILDERS[base] for base in type(arch).__mro__ if base in BUILDERS)(arch)
