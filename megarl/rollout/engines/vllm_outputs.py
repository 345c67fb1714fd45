"""Takes each step's tokens and log-probs from vLLM's scheduler, before its output processor gets them.

That processor runs a dozen functions for every token, and would create an object for every listed log-prob. It is
needed only at a response's start and end, unless it has to look for stop strings or to collect routed experts.
"""

from dataclasses import dataclass, field
from typing import Any

from megarl.rollout.engines.logprobs import TokenLogprobs
from megarl.runtime.libraries.patches import original, patch


@dataclass(slots=True)
class Generated:
    """What a request has generated so far."""

    logprobs: TokenLogprobs
    is_processed_by_token: bool
    token_ids: list[int] = field(default_factory=list)


class StepOutputs:
    """Patches an engine's output processor. Every request of the engine must be added before its first step."""

    def __init__(self, output_processor: Any) -> None:
        self._requests: dict[str, Generated] = {}  # by vLLM's id
        self._process = original(output_processor, "OutputProcessor.process_outputs")
        patch(output_processor, "OutputProcessor.process_outputs", self._take)

    def add(self, request_id: str, generated: Generated) -> None:
        self._requests[request_id] = generated

    def remove(self, request_id: str) -> Generated:
        return self._requests.pop(request_id)

    def tokens(self, request_id: str) -> int:
        return len(self._requests[request_id].token_ids)

    def _take(self, outputs: list[Any], *arguments: Any, packed_logprobs: Any = None, **options: Any) -> Any:
        to_process = []
        sampled, starts = _sampled_logprobs(packed_logprobs)
        for index, output in enumerate(outputs):
            generated = self._requests.get(output.request_id)
            if generated is None:  # aborted while this step was in flight
                continue
            if generated.is_processed_by_token or not generated.token_ids or output.finish_reason is not None:
                to_process.append(output)
            if not output.new_token_ids:
                continue
            generated.token_ids += output.new_token_ids
            if starts and not generated.logprobs.columns:
                generated.logprobs.add_sampled(sampled[starts[index] : starts[index] + len(output.new_token_ids)])
            else:
                logprobs = _take_logprobs(output, index, packed_logprobs)
                generated.logprobs.add(logprobs.logprob_token_ids, logprobs.logprobs)
        return self._process(to_process, *arguments, **options)


def _sampled_logprobs(packed_logprobs: Any) -> tuple[list[float], list[int]]:
    """Return the log-probs of a step's sampled tokens, and where each output's begin; nothing if they aren't packed.

    As lists, since slicing arrays for each output is several times as slow.
    """
    if packed_logprobs is None:
        return [], []
    return packed_logprobs.logprobs[:, 0].tolist(), packed_logprobs.cu_num_generated_tokens


def _take_logprobs(output: Any, index: int, packed_logprobs: Any) -> Any:
    """Return the log-probs of a step's output, which vLLM then no longer has. Without 0.32, they are always packed."""
    if packed_logprobs is not None:
        return packed_logprobs.slice_request(index, len(output.new_token_ids))
    logprobs, output.new_logprobs = output.new_logprobs, None
    return logprobs
