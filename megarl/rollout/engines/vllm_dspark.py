"""vLLM's DSpark drafters, corrected for megarl's engines. Workers register them under the original classes' names."""

from typing import Any

from vllm.model_executor.models.gemma4_dspark import Gemma4DSparkForCausalLM
from vllm.model_executor.models.qwen3_dspark import Qwen3DSparkForCausalLM


class Qwen3DSparkModel(Qwen3DSparkForCausalLM):
    def markov_bias(self, markov_embed: Any) -> Any:
        """DeepSeek's DFlash has a Markov head of rank 0, on which vLLM's fp32 logits fail."""
        if markov_embed.size(-1):
            return super().markov_bias(markov_embed)
        return markov_embed.new_zeros(len(markov_embed), self.logits_processor.vocab_size)


class Gemma4DSparkModel(Gemma4DSparkForCausalLM, Qwen3DSparkModel):
    def __init__(self, *, vllm_config: Any, prefix: str = "") -> None:
        super().__init__(vllm_config=vllm_config, prefix="drafter")  # else its layers have the text model's names
