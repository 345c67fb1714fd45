"""In the parser process: read a request of any chat API as `vllm serve` does, up to the text of its prompt."""

import json
import pickle
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import fields
from types import SimpleNamespace
from typing import Any

from vllm import SamplingParams
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.parser.harmony_utils import get_encoding
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
from vllm.entrypoints.openai.responses.utils import construct_input_messages, construct_tool_dicts
from vllm.entrypoints.serve.engine.protocol import ErrorResponse
from vllm.renderers.base import BaseRenderer
from vllm.renderers.chat_utils import has_non_text_content, parse_chat_messages
from vllm.renderers.hf import resolve_chat_template_content_format, safe_apply_chat_template
from vllm.sampling_params import StructuredOutputsParams
from vllm.v1.structured_output.backend_xgrammar import has_xgrammar_unsupported_json_features, validate_xgrammar_grammar

from megarl.environments.messages import IMAGE_URL, Api, ChatRequest, Format, ReadRequest, Turn
from megarl.plugins.images import escaped
from megarl.rollout.engines.vllm_releases import online_renderer, requested_template_kwargs
from megarl.rollout.multi_turn.parser_messages import Setup
from megarl.rollout.multi_turn.schema_check import check_schemas
from megarl.runtime.libraries.patches import original

# Parameters that would change what the policy reads or how it samples, or that ask for what isn't returned, with the
# value besides the empty ones that changes nothing.
REFUSED: dict[str, Any] = {"repetition_penalty": 1, "length_penalty": 1} | dict.fromkeys(
    """frequency_penalty presence_penalty logit_bias allowed_token_ids bad_words min_tokens ignore_eos stop_token_ids
    use_beam_search thinking_token_budget repetition_detection watermarking vllm_xargs truncate_prompt_tokens
    add_special_tokens mm_processor_kwargs media_io_kwargs kv_transfer_params ec_transfer_params previous_input_messages
    logprobs top_logprobs prompt_logprobs echo include_stop_str_in_output return_token_ids background functions
    conversation""".split()  # noqa: SIM905
)
MOST_CHOICES = 128  # as in OpenAI's API
ANY_LENGTH = 2**31  # the episode applies the run's limits


class _TextRenderer(BaseRenderer[Any]):
    """In place of vLLM's HfRenderer: it neither tokenizes the whole conversation nor loads its images at every turn."""

    tokenizer: Any

    def __init__(self, setup: Setup, model_config: Any) -> None:
        self.tokenizer, self._setup, self._model_config = setup.tokenizer, setup, model_config

    def render_messages(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError("vLLM is expected to call render_chat_async")

    async def render_chat_async(self, conversations: Any, chat_params: Any, *_: Any, **__: Any) -> Any:
        if not self._setup.renders:
            return [[]], [{"prompt": ""}]
        kwargs = chat_params.get_apply_chat_template_kwargs() | {"strftime_now": self._setup.clock.strftime}
        template = kwargs["chat_template"] = self.tokenizer.get_chat_template(None, kwargs.get("tools"))
        form = resolve_chat_template_content_format(
            template, kwargs.get("tools"), "auto", self.tokenizer, model_config=self._model_config
        )
        has_images = has_non_text_content(conversations[0])
        messages: Any = [_with_parts(message, _as_reference) for message in conversations[0]]
        conversation: Any = parse_chat_messages(messages, self._model_config, "openai" if has_images else form)[0]
        if has_images:
            conversation = [_with_parts(message, _as_image) for message in conversation]
            conversation, kwargs["tools"] = escaped((conversation, kwargs.get("tools")), self._setup.image_token)
        text = safe_apply_chat_template(self._model_config, self.tokenizer, conversation, **kwargs)
        return [conversation], [{"prompt": text}]


class RequestReader:
    """vLLM's OnlineRenderer with these parsers. A ModelConfig would take seconds to inspect the architecture."""

    def __init__(self, setup: Setup, tool: str | None, reasoning: str | None) -> None:
        self._setup = setup
        model_config: Any = SimpleNamespace(
            model="policy",
            served_model_name="policy",
            is_encoder_decoder=False,
            hf_config=SimpleNamespace(model_type="gpt_oss" if setup.is_harmony else ""),
            max_model_len=ANY_LENGTH,
            multimodal_config=None,
            enable_prompt_embeds=False,
            revision=None,
            code_revision=None,
            trust_remote_code=False,
        )
        renderer: Any = _TextRenderer(setup, model_config)
        self._online = online_renderer(
            model_config, renderer, setup.template_kwargs, tool_parser=tool, reasoning_parser=reasoning
        )
        self._merges_system: bool | None = None

    async def read(self, asked: ReadRequest) -> ChatRequest:
        """Raises whatever vLLM raises for a bad request, and ValueError."""
        request = self._validated(asked.api, _tolerated(asked.api, json.loads(asked.body), self._setup.is_harmony))
        is_chat = isinstance(request, ChatCompletionRequest)
        stop, max_tokens, choices = _limits(request)
        if is_chat:
            messages, tools = request.messages, [tool.model_dump() for tool in request.tools or ()]
        else:
            given = deepcopy(request.input)
            messages = construct_input_messages(request_instructions=request.instructions, request_input=given)
            tools = construct_tool_dicts(request.tools, request.tool_choice) or []
        if not (messages := [*map(_plain, messages)]):
            raise ValueError("the request has no messages")
        # Without vLLM's rendering, strict tools stay unconstrained, as such a run has begun with them.
        constrains = self._setup.renders or request.tool_choice != "auto" or request.extract_structured_outputs()
        text = await self._render(request)  # this also gives the request the grammar of its tools
        kwargs = self._online.effective_chat_template_kwargs(request)
        grammar = _grammar(request.extract_structured_outputs()) if constrains else None
        rest = pickle.dumps(request.model_copy(update={"messages" if is_chat else "input": []}))
        return ChatRequest(
            messages=messages,
            tools=tools,
            text=text,
            header=self._setup.last_special_token(text or ""),
            stop=stop,
            max_tokens=max_tokens,
            choices=choices,
            may_call=bool(tools) and request.tool_choice != "none",
            parallel_calls=request.parallel_tool_calls is not False,
            format=Format(rest, kwargs, grammar, reasons=request.include_reasoning or not is_chat),
        )

    def _validated(self, api: Api, body: dict[str, Any]) -> Any:
        request: Any
        # vLLM gives Harmony none of the template's arguments, so the run's effort is the requests' default.
        effort = self._setup.template_kwargs.get("reasoning_effort") if self._setup.is_harmony else None
        if api == "responses":
            if effort and not body.get("reasoning", {}).get("effort"):
                body["reasoning"] = {"effort": effort}
            request = ResponsesRequest.model_validate(body)
        else:
            request = self._of_anthropic(body) if api == "messages" else ChatCompletionRequest.model_validate(body)
            request = request.model_copy(update={"reasoning_effort": request.reasoning_effort or effort})
        for name, neutral in REFUSED.items():
            if (value := getattr(request, name, None)) and value != neutral:
                raise ValueError(f"{name}={value!r:.100} is not supported for a policy in training; leave it out")
        if not self._setup.renders:
            wanted = requested_template_kwargs(request)
            usual = {"add_generation_prompt": True, "continue_final_message": False} | self._setup.template_kwargs
            if "reasoning_effort" in wanted:  # vLLM derives this from it
                usual = {"enable_thinking": wanted["enable_thinking"]} | usual
            if other := [f"{name}={value!r}" for name, value in wanted.items() if usual.get(name) != value]:
                raise ValueError(
                    f"{other[0]} differs from the run's; set it in data.chat_template_kwargs, in a new run or stage "
                    "(run.init_from)"
                )
        for item in request.input if api == "responses" else request.messages:
            if isinstance(item, dict):  # pydantic's lazy lists can be read only once
                item |= {key: [*value] for key, value in item.items() if isinstance(value, Iterator)}
        return request

    def _of_anthropic(self, body: dict[str, Any]) -> Any:
        setup = self._setup
        if self._merges_system is None:
            detect = original(AnthropicServingMessages, "AnthropicServingMessages._detect_merge_inline_system")
            self._merges_system = bool(detect(setup.tokenizer.chat_template and setup.tokenizer.get_chat_template()))
        return AnthropicServingMessages.to_chat_completion_request(
            AnthropicMessagesRequest.model_validate(body),
            merge_inline_system=self._merges_system,
            disabled_thinking_effort="low" if setup.is_harmony else "none",
        )

    async def _render(self, request: Any) -> str | None:
        is_chat = isinstance(request, ChatCompletionRequest)
        result: Any = await (self._online.render_chat(request) if is_chat else self._online.render_responses(request))
        if isinstance(result, ErrorResponse):
            raise ValueError(result.error.message)
        if not self._setup.renders:
            return None
        prompt = result[1][0] if is_chat else result.engine_input
        return str(get_encoding().decode(prompt["prompt_token_ids"]) if self._setup.is_harmony else prompt["prompt"])


def _tolerated(api: Api, body: dict[str, Any], is_harmony: bool = False) -> dict[str, Any]:
    """Return a request without the nulls and empty settings that clients send and vLLM would refuse."""
    body = {name: value for name, value in body.items() if value is not None}
    if api == "responses" and is_harmony and isinstance(body.get("input"), list):
        body["input"] = [*map(_with_joined_output, body["input"])]
    if api != "chat":
        return body
    unused = ["tools"] + ["tool_choice"] * (body.get("tool_choice") == "auto") if not body.get("tools") else []
    unused += ["stream_options"] * (not body.get("stream")) + ["response_format"] * (not body.get("response_format"))
    body["tools"] = [{"function": tool} if "name" in tool else tool for tool in body.get("tools", ())]
    body["messages"] = [{key: one for key, one in turn.items() if one is not None} for turn in body.get("messages", ())]
    return {name: value for name, value in body.items() if name not in unused}


def _with_joined_output(item: Any) -> Any:
    """Return a tool's output in text parts as one text, which is all that vLLM's Harmony code takes."""
    parts = item.get("output") if isinstance(item, dict) else None
    if isinstance(parts, list) and all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in parts):
        return item | {"output": "".join(part["text"] for part in parts)}
    return item


def _limits(request: Any) -> tuple[tuple[str, ...], int | None, int]:
    """Return a request's stop strings, its limit of tokens and its number of choices."""
    names = ("max_output_tokens", "max_completion_tokens", "max_tokens")
    name, limit = next(((one, value) for one in names if (value := vars(request).get(one)) is not None), ("", None))
    if limit is not None and limit < 1:
        raise ValueError(f"{name}={limit} must be a positive integer")
    if not 0 < (choices := vars(request).get("n", 1)) <= MOST_CHOICES:
        raise ValueError(f"n={choices} must be an integer from 1 to {MOST_CHOICES}")
    stop = request.stop or ()
    if not all(stops := (stop,) if isinstance(stop, str) else tuple(stop)):
        raise ValueError(f"stop={stop!r} must be a string or a list of strings, none empty")
    return stops, limit, choices


def _grammar(params: Any) -> dict[str, Any] | None:
    """Return arguments of StructuredOutputsParams that the engines will take."""
    if params is None:
        return None
    schema = json.loads(params.json) if isinstance(params.json, str) else params.json
    if schema and has_xgrammar_unsupported_json_features(schema):  # vLLM would turn to a backend that gives no masks
        tag = {"type": "structural_tag", "format": {"type": "json_schema", "json_schema": schema}}
        params = StructuredOutputsParams(structural_tag=json.dumps(tag))
    if params.json_object is False or params.choice == [] or "" in (params.grammar, params.structural_tag):
        raise ValueError("structured_outputs is empty; leave it out")
    validate_xgrammar_grammar(SamplingParams(structured_outputs=params))
    check_schemas(schema, params.structural_tag)
    return {one.name: getattr(params, one.name) for one in fields(params) if one.init}


def _plain(message: Turn) -> Turn:
    """Return a copy of a message, whose content is a text or a list of texts and {"image": its URL}."""

    def plain(part: Any) -> Any:
        if isinstance(part, str):
            return part
        if url := _image_url(part):
            return {"image": url}
        if has_non_text_content([{"content": [part]}]):  # so vLLM never gets a URL to open
            raise ValueError(f"content of type {part.get('type')} is not supported; send text, or images as data URLs")
        return next((part[key] for key in ("text", "refusal", "thinking", "name") if part.get(key)), "")

    return deepcopy(_with_parts(message | {"content": message.get("content") or ""}, plain))


def _image_url(part: Any) -> str | None:
    url = part.get("image_url") if isinstance(part, dict) else None
    url = url.get("url") if isinstance(url, dict) else url
    return url if isinstance(url, str) and url.startswith(IMAGE_URL) else None


def _with_parts(message: Turn, change: Any) -> Turn:
    parts = message.get("content")
    return message | {"content": [*map(change, parts)]} if isinstance(parts, list) else message


def _as_reference(part: Any) -> Any:
    """vLLM treats a reference like an image, as a part that isn't text, but has nothing to load for it."""
    return {"type": "tool_reference", "name": IMAGE_URL} if _image_url(part) else part


def _as_image(part: Turn) -> Turn:
    return {"type": "image"} if part.get("name") == IMAGE_URL else part
