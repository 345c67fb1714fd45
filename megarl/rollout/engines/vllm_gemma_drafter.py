"""vLLM's DSpark for Gemma 4 under other layer names: its own are those of the text model, which engines run alone."""

from typing import Any

from vllm.model_executor.models.gemma4_dspark import Gemma4DSparkForCausalLM


class Gemma4Drafter(Gemma4DSparkForCausalLM):
    def __init__(self, *, vllm_config: Any, prefix: str = "") -> None:
        super().__init__(vllm_config=vllm_config, prefix="drafter")
