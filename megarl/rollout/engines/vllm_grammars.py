"""Structured outputs in an engine: when a request's grammar begins to apply, and which tokens it has allowed."""

import time
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from megarl.grammar_masks import packed
from megarl.rollout.engines.messages import Grammar
from megarl.rollout.engines.vllm_releases import keep_reasoning_unmasked
from megarl.runtime.libraries.patches import original, patch

POLL_SECONDS = 0.0005


@dataclass
class _Constrained:
    reasoner: Any  # vLLM's parser that finds the end of the reasoning; None: the grammar applies at once
    masks: dict[int, str] = field(default_factory=dict)  # by the number of tokens that the grammar had accepted


class Grammars:
    """Hooks into vLLM's StructuredOutputManager, which has one reasoning parser for all tasks and reports no masks.

    With `waits`, a request's grammar is compiled before the next step, so batches don't depend on timing.
    """

    def __init__(self, manager: Any, waits: bool) -> None:
        if (backend := manager.vllm_config.structured_outputs_config.backend) not in ("auto", "xgrammar"):
            raise ValueError(f"rollout.vllm.structured_outputs_config.backend={backend} gives no masks; use xgrammar")
        self._manager, self._waits = manager, waits
        self._requests: dict[str, _Constrained] = {}  # by vLLM's id
        self._create = original(manager, "StructuredOutputManager._create_grammar")
        patch(manager, "StructuredOutputManager._create_grammar", self._recording)
        patch(manager, "StructuredOutputManager._get_reasoner", self._reasoner)

    def new_reasoner(self, grammar: Grammar) -> Any:
        """Return a vLLM parser that finds where the reasoning ends and the grammar begins, or None without one."""
        from vllm.reasoning import ReasoningParserManager

        if not grammar.reasoning_parser:
            return None
        parser = ReasoningParserManager.get_reasoning_parser(grammar.reasoning_parser)
        return parser(tokenizer=self._manager.tokenizer, chat_template_kwargs=grammar.template_kwargs)

    def add(self, request: Any, reasoner: Any) -> None:
        """Take a request of vLLM's scheduler and its `new_reasoner`, before the request's first step."""
        self._requests[request.request_id] = _Constrained(reasoner)
        keep_reasoning_unmasked(request.structured_output_request)
        while self._waits and not request.structured_output_request.is_grammar_ready:
            time.sleep(POLL_SECONDS)

    def take(self, request: Any, tokens: int = 0) -> dict[str, Any]:
        """Forget a request. Return the fields of its Response of so many tokens."""
        constrained = self._requests.pop(request.request_id, None)
        if not (constrained and constrained.masks and tokens):
            return {}
        start = request.num_output_tokens - request.structured_output_request.grammar.num_processed_tokens
        index, numbers = np.zeros(tokens, np.int32), dict[str, int]()
        for place in range(start, tokens):
            if mask := constrained.masks.get(place - start):  # a call that ends the reasoning begins without one
                index[place] = numbers.setdefault(mask, len(numbers) + 1)
        return {"grammar_index": index, "grammar_masks": [*numbers]}

    def _reasoner(self, request: Any) -> Any:
        constrained = self._requests.get(request.request_id)
        return constrained and constrained.reasoner

    def _recording(self, request: Any, *backend: Any) -> Any:
        """Return vLLM's grammar of a request. The masks behind a rejected draft token are overwritten later."""
        grammar, name = self._create(request, *backend), request.request_id
        fill = original(grammar, "XgrammarGrammar.fill_bitmask")

        def fill_and_record(bitmask: Any, row: int) -> None:
            fill(bitmask, row)
            if constrained := self._requests.get(name):
                constrained.masks[grammar.num_processed_tokens] = packed(bitmask[row].numpy().tobytes())

        patch(grammar, "XgrammarGrammar.fill_bitmask", fill_and_record)
        return grammar
