"""What differs between the supported releases of vLLM. Each function says what goes when the oldest is dropped."""

import inspect
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from megarl.runtime.libraries.patches import expect, original, patch
from megarl.runtime.libraries.versions import imported_version, satisfies

_LEXED_CHARACTERS = 2048  # at a time


def release_options() -> dict[str, Any]:
    """Return the engine arguments that turn off a later release's new defaults. Without 0.32, they always apply.

    The extensible KV cache sizes itself from the memory that is free after warm-up, which a colocated learner changes.
    On Blackwell, expert-parallel engines would exchange tokens through FlashInfer, whose buffers the planner omits.
    """
    from vllm import EngineArgs

    options = {"enable_extensible_kv_cache": False, "all2all_backend": "allgather_reducescatter"}
    return {name: value for name, value in options.items() if name in inspect.signature(EngineArgs).parameters}


def uses_v1_model_runner(vllm_config: Any) -> bool:
    """0.36 has only the V2 model runner. Without 0.32, what depends on this function can go."""
    return not getattr(vllm_config, "use_v2_model_runner", True)


def find_graphs_for_all_drafts() -> None:
    """In 0.32, the full CUDA graph for one number of drafts hides the next larger one for another number, and that step
    runs piecewise. 0.36 has a table for each number. Without 0.32, this function can go."""
    from vllm.config import CUDAGraphMode
    from vllm.v1.worker.gpu.cudagraph_utils import CudaGraphManager

    list_candidates = original(CudaGraphManager, "CudaGraphManager._init_candidates")

    def with_larger_graphs(manager: Any) -> None:
        list_candidates(manager)
        ascending = manager._capture_descs.get(CUDAGraphMode.FULL, [])[::-1]
        if hasattr(manager, "_decode_descs") or len({graph.uniform_token_count for graph in ascending}) < 2:
            return
        for (tokens, _), candidates in manager._candidates.items():
            candidates[:0] = [graph for graph in ascending if graph.num_tokens >= tokens]

    patch(CudaGraphManager, "CudaGraphManager._init_candidates", with_larger_graphs)


def adapt_packed_qkv() -> None:
    """0.36 serves Phi through its transformers backend, which doesn't tell LoRA that one stored matrix holds queries,
    keys and values. That layer then refuses its adapter. Without 0.32, the condition can go."""
    if satisfies(imported_version("vllm"), "<0.33"):
        return
    from vllm.model_executor.models.transformers.fusers.packed_qkv import PackedQKVFuser

    as_one_module = property(lambda fuser: {fuser.qkv_name: [fuser.qkv_name]})
    patch(PackedQKVFuser, "PackedQKVFuser.packed_modules_mapping", as_one_module)


def partial_loading() -> AbstractContextManager[None]:
    """Let an MTP head load a part of its tensors. From 0.34 on it always does, and this function can go."""
    try:
        from vllm.model_executor.model_loader.mtp_validation import disable_mtp_completeness_check
    except ImportError:
        return nullcontext()
    return disable_mtp_completeness_check()


def derive_from_weights(model: Any, dtype: Any) -> None:
    """Have the model's modules renew what they compute from their weights, such as MLA's absorbed projections.

    From 0.34 on, `finalize_model_weights` does that, and the rest can go.
    """
    from vllm.model_executor.layers.attention import is_deferred_attention_layer
    from vllm.model_executor.model_loader import weight_utils

    expect("Attention.process_weights_after_loading", "finalize_model_weights")
    if finalize := getattr(weight_utils, "finalize_model_weights", None):
        return finalize(model)
    for attention in filter(is_deferred_attention_layer, model.modules()):
        process: Any = attention.process_weights_after_loading
        process(*[dtype] if inspect.signature(process).parameters else [])


def keep_reasoning_unmasked(structured_output_request: Any) -> None:
    """From 0.34 on, vLLM masks some tokens while a request with a grammar reasons. The learner would not know, and
    would compute other log-probs. Without 0.32, the condition can go."""
    expect("StructuredOutputRequest.masked_reasoning_end_ids")
    if hasattr(structured_output_request, "masked_reasoning_end_ids"):
        patch(structured_output_request, "StructuredOutputRequest.masked_reasoning_end_ids", ())


def online_renderer(model_config: Any, renderer: Any, template_kwargs: dict[str, Any], **parsers: Any) -> Any:
    """Return vLLM's reader of chat requests, on top of a subclass of its BaseRenderer.

    In 0.32 the reader holds the chat template's settings, and in 0.36 the renderer does. The first branch can go.
    """
    from vllm.renderers.online_renderer import OnlineRenderer

    options: dict[str, Any] = parsers | {"request_logger": None, "enable_auto_tools": True}
    if "chat_template" in inspect.signature(OnlineRenderer).parameters:
        options |= {"chat_template": None, "chat_template_content_format": "auto"}
        return OnlineRenderer(model_config, renderer, default_chat_template_kwargs=template_kwargs, **options)
    base = import_module("vllm.renderers.base")
    renderer.chat_template_config = base.ChatTemplateConfig(default_chat_template_kwargs=template_kwargs)
    renderer.mm_request_policy = base.MultiModalRequestPolicy()
    return OnlineRenderer(model_config, renderer, **options)


def requested_template_kwargs(request: Any) -> dict[str, Any]:
    """Return the chat template's arguments that a request itself sets. Without 0.32, the first branch can go."""
    if inspect.signature(request.build_chat_params).parameters:
        return request.build_chat_params(None, "auto").chat_template_kwargs
    resolve = import_module("vllm.renderers.base").BaseRenderer.resolve_chat_params
    return resolve(SimpleNamespace(chat_template_config=None), request.build_chat_params()).chat_template_kwargs


async def for_anthropic_converter(events: AsyncIterator[str]) -> AsyncIterator[Any]:
    """Yield a chat completion's server-sent events as vLLM's converter to Anthropic's API takes them.

    0.32 takes the text, and 0.36 the parsed chunks. Without 0.32, the first branch can go.
    """
    from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionStreamResponse

    parameter = inspect.signature(AnthropicServingMessages.message_stream_converter).parameters["generator"]
    async for event in events:
        if "ChatCompletionStreamResponse" not in str(parameter.annotation):
            yield event
        elif (data := event.removeprefix("data:").strip()) != "[DONE]":
            yield ChatCompletionStreamResponse.model_validate_json(data)


def parse_in_linear_time() -> None:
    """In 0.32, a call's arguments are converted again at every tag, for streaming, and the lexer copies the rest of its
    text at every token. 0.36 does neither. Without 0.32, this function can go."""
    if not satisfies(imported_version("vllm"), "<0.33"):
        return
    from vllm.parser.engine.incremental_lexer import IncrementalLexer
    from vllm.parser.engine.parser_engine import ParserEngine

    feed = original(IncrementalLexer, "IncrementalLexer.feed")

    def feed_in_pieces(lexer: Any, text: str, *token_counts: Any) -> Any:
        tokens = feed(lexer, text[:_LEXED_CHARACTERS], *token_counts)
        for start in range(_LEXED_CHARACTERS, len(text), _LEXED_CHARACTERS):
            following = feed(lexer, text[start : start + _LEXED_CHARACTERS])
            if tokens and following and tokens[-1].terminal == following[0].terminal == lexer.content_terminal:
                tokens[-1].value += following.pop(0).value
            tokens += following
        return tokens

    patch(IncrementalLexer, "IncrementalLexer.feed", feed_in_pieces)
    patch(ParserEngine, "ParserEngine._compute_arg_delta", lambda *_: None)
