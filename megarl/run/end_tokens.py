"""Whether a run can learn to end its turns: the tokens whose rows LoRA trains, and a teacher's end token."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F

from megarl.config import Config, DataConfig
from megarl.data.chat.call_forms import CALL_ID
from megarl.data.chat.templates import ANSWER, QUESTION, TOOL, try_render
from megarl.data.chat.tokenizer import load_tokenizer, policy_tokenizer
from megarl.data.chat.turn_frame import closing_tokens, probe_call, response_end
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.generation import generation_settings, stop_tokens
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.weight_files import EMBEDDING, HEAD
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import harmful, warn, warn_once
from megarl.types import UserError

ALIKE = 0.99  # cosine of two output rows: those of tokens that were never a target all get the same gradient
VANISHED = 0.01  # of the median norm: weight decay leaves no more of an embedding that was never read
SAMPLED = 1024  # rows that give the median
LIKELIER = 7.0  # log-probs: a served teacher has another end token if that is about 1,000 times as likely


def untrained_tokens(config: Config) -> list[int]:
    """Return the chat template's tokens whose rows the model's training has left out."""
    if not config.data.chat_template:
        return []
    tokenizer, arch = policy_tokenizer(config.model), architecture(read_hf_config(config.model.path))
    added = [token for token in sorted(tokenizer.added_tokens_decoder) if token < arch.vocab_size]
    tokens = sorted(_template_tokens(config.data, tokenizer).intersection(added))
    files = HuggingFaceFiles(config.model.path, config.model.adapter)
    embedding = files[EMBEDDING]
    head = embedding if arch.tied_embeddings else files[HEAD]
    usual = embedding[:: max(len(embedding) // SAMPLED, 1)].float().norm(dim=1).median()
    has_vanished = embedding[tokens].float().norm(dim=1) < VANISHED * usual
    others = [*added, *range(len(tokenizer), arch.vocab_size)]
    cosines = F.normalize(head[tokens].float()) @ F.normalize(head[others].float()).T
    cosines[torch.tensor(tokens)[:, None] == torch.tensor(others)] = 0
    is_untrained = has_vanished | (cosines > ALIKE).any(1) | ~head[tokens].bool().any(1)
    untrained = [token for token, flag in zip(tokens, is_untrained.tolist(), strict=True) if flag]
    if untrained:
        names = ", ".join(tokenizer.convert_ids_to_tokens(untrained))
        words = f"the chat template's {names} are untrained in this model, so LoRA trains their rows too"
        warn_once(CORRECTED, f"{words} (learner.lora.tokens={untrained})", "learner.lora.tokens")
    return untrained


def _template_tokens(data: DataConfig, tokenizer: Any) -> set[int]:
    answer = {"role": "assistant", "content": ANSWER, "reasoning_content": ANSWER}
    call = {"id": CALL_ID, "function": {"name": TOOL["function"]["name"], "arguments": {}}}  # type: ignore[index]
    round_trip = [QUESTION, answer | {"tool_calls": [call]}, {"role": "tool", "tool_call_id": CALL_ID, "content": "1"}]
    texts = [
        try_render(data, tokenizer, [{"role": "system", "content": "1"}, QUESTION], True),
        try_render(data, tokenizer, [QUESTION, answer], False),
        try_render(data, tokenizer, round_trip, True, [TOOL]),
        probe_call(data, tokenizer),
    ]
    written = tokenizer("\n".join(texts), add_special_tokens=False)["input_ids"]
    return {*written, *closing_tokens(data, tokenizer), response_end(data, tokenizer)}


def check_token_rows(config: Config) -> None:
    """Raise UserError if the model lacks a token of learner.lora.tokens."""
    tokens = config.lora_tokens
    if not tokens:
        return
    arch, key = architecture(read_hf_config(config.model.path)), f"learner.lora.tokens={tokens}"
    if max(tokens) >= arch.vocab_size:
        raise UserError(f"{key}, but the model has {arch.vocab_size} tokens; use ids below that")


def check_teachers_end(config: Config, served: Callable[[list[int]], float] | None = None) -> None:
    """Report a teacher that ends its responses with another token than the policy, and so penalises ending.

    The teacher is model.reference, or else `served`, which returns its log-prob of a sequence's last token.
    """
    model, data = config.model, config.data
    if not (config.recipe.needs_reference and (served or model.reference and config.has_local_reference)):
        return
    tokenizer = policy_tokenizer(model)
    turn_end = response_end(data, tokenizer) if data.chat_template else None

    def end_of(*folders: str) -> int:
        eos = load_tokenizer(folders[0]).eos_token_id
        stops = [token for folder in folders for token in stop_tokens(generation_settings(Path(folder)))]
        return turn_end if turn_end is not None and turn_end in stops else eos

    student = end_of(model.path, model.adapter or model.path)
    if served and config.teacher:
        key, name = "teacher.model", config.teacher.model
        context = _answered(data, tokenizer)[-config.max_sequence_tokens + 1 :]
        candidates = {
            end for end in (student, turn_end, tokenizer.eos_token_id, tokenizer.pad_token_id) if end is not None
        }
        teacher = max(candidates, key=lambda end: served([*context, end]) + (LIKELIER if end == student else 0))
    else:
        key, name = "model.reference", str(model.reference)
        teacher = end_of(name)
    if student == teacher or config.run.init_from and teacher == turn_end:  # an earlier stage may have taught it
        return
    ends = tokenizer.convert_ids_to_tokens([student, teacher])
    words = (
        f"the policy ends its responses with {ends[0]}, but {key}={name} with {ends[1]}, so the "
        "KL penalises every ending; use a reference that ends as the policy does, or first teach the policy the "
        "reference's responses with megarl sft and data.chat_template=true"
    )
    if config.recipe.reward_coef:
        return warn(ADVICE, words, key)
    harmful(Harmful.OTHER_END_TOKEN, words, key)


def _answered(data: DataConfig, tokenizer: Any) -> list[int]:
    """Return the tokens of a question and its whole answer, before the token that ends it."""
    question, answer = "1+1=", "2"
    chat = [{"role": "user", "content": question}, {"role": "assistant", "content": ANSWER}]
    prompt = try_render(data, tokenizer, chat, False).rpartition(ANSWER)[0] if data.chat_template else question
    return tokenizer(prompt + answer, add_special_tokens=not data.chat_template)["input_ids"]
