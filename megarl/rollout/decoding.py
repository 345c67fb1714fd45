"""Decodes responses to the text that rewards judge and samples keep, as it reads within the whole conversation."""

import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from megarl.config import Config
from megarl.data.chat.image_processor import image_processor
from megarl.data.chat.turn_frame import closing_tokens, ends_of_turn, frame
from megarl.rewards import Reward, parts_of
from megarl.rewards.reasoning import OPENINGS
from megarl.types import UserError

Context = Sequence[int] | np.ndarray  # the tokens before a turn

LONG = 256  # tokens, below which taking the GIL again would cost more than decoding them
_CLOSING_TAG = re.compile(r"</[\w:]+>|<\w+\|>|\[/\w+\]")
_OPEN_REASONING = re.compile(rf"(?:{'|'.join(map(re.escape, OPENINGS))})\s*\Z")
_TAG_TOKENS = 32  # enough for such a tag, even if each byte is a token


class Reader:
    """Decodes responses. A text begins with the tag that its prompt has left open (a `<think>`) and the row's prefill,
    and never with a block that the template has closed. It keeps special tokens, but not padding or a turn's end."""

    def __init__(self, config: Config, tokenizer: Any) -> None:
        from transformers import TokenizersBackend

        self.tokenizer, self._has_chat_template = tokenizer, config.data.chat_template
        self._prefilled = frame(config.data, tokenizer).opened
        self.opened = _CLOSING_TAG.split(self._prefilled)[-1].lstrip()  # by a plain question
        self.closing = closing_tokens(config.data, tokenizer)  # a base model's files may not list it as an end
        self.ends = ends_of_turn(config.data, config.model.path, tokenizer)
        self._hidden = {tokenizer.pad_token_id, *self.ends}
        decoding = [name for name in dir(TokenizersBackend) if name.endswith("decode")]  # a subclass may add to these
        is_plain = all(getattr(type(tokenizer), name, None) is getattr(TokenizersBackend, name) for name in decoding)
        self._backend = tokenizer.backend_tokenizer if is_plain else None
        data = config.data
        self.processor = image_processor(tokenizer.name_or_path, data.image_processor) if data.images else None

    def read(
        self, response: Iterable[int], context: Context | None = None, prefill: str = "", is_prompt: bool = True
    ) -> str:
        """Return the text of a response to a context, or without one to a plain question. `prefill`: the row's.

        Holds the GIL only briefly: beside it, rank 0's main thread launches kernels.
        """
        if context is None:
            return self.opened + self.text_of(response)
        prefill = self.prefill_of(context, prefill) if is_prompt else ""
        if not prefill:
            return self.opening(context, is_prompt) + self.text_of(response)
        return self.opening(context, prefill=prefill) + prefill + self.text_behind(context, response)

    def prefill_of(self, prompt: Context, prefill: str) -> str:
        """Return the row's prefill if this prompt ends with it: an episode may have added text."""
        if not prefill:
            return ""
        written = self._decode(self.tokenizer(prefill, add_special_tokens=False)["input_ids"])
        return prefill if "".join(self._tail(prompt, prefill).split()).endswith("".join(written.split())) else ""

    def text_behind(self, context: Context, token_ids: Iterable[int]) -> str:
        """Decode tokens that continue a text. Alone, a SentencePiece token loses the space that it begins with."""
        last = [int(context[-1])]
        return self._decode(last + self._shown(token_ids)).removeprefix(self._decode(last))

    def opening(self, context: Context, is_prompt: bool = True, prefill: str = "") -> str:
        """Return the tag that is open at the end of a prompt, before its `prefill`, or of a later turn's context.

        A chat template may decide that by the messages: after a tool's result, or for a switch such as /no_think.
        """
        if self.opened and is_prompt and not self._has_chat_template:
            return self.opened
        tail = self._tail(context, self.opened + prefill).removesuffix(prefill)
        if self.opened and "".join(tail.split()).endswith("".join(self.opened.split())):
            return self.opened
        tag = _OPEN_REASONING.search(tail)
        return tag[0] if tag else ""

    def continuation(self, text: str, prompt: np.ndarray, prefill: str = "") -> str:
        """Return a whole response without the beginning that its prompt has already written."""
        opening = self.opening(prompt, prefill=prefill)
        beginnings = (opening, opening.strip()) if opening else (self._prefilled,)
        rest = next((text.removeprefix(start) for start in beginnings if text.startswith(start)), text)
        return (text if prefill and text.startswith(prefill) else rest).removeprefix(prefill)

    def _tail(self, context: Context, text: str) -> str:
        """Decode so much of a context's end that it would hold this text and a tag."""
        return self._decode([*map(int, context[-len(text.encode()) - _TAG_TOKENS :])])

    def _shown(self, response: Iterable[int]) -> list[int]:
        ids = response if isinstance(response, np.ndarray) else np.fromiter(response, np.int64)
        for token in self._hidden - {None}:
            ids = ids[ids != token]
        if self.processor and len(ids):  # an image's run of placeholders reads as one
            ids = ids[np.append(True, (ids[1:] != self.processor.token_id) | (ids[1:] != ids[:-1]))]
        return ids.tolist()  # type: ignore[no-any-return]

    def _decode(self, ids: list[int]) -> str:
        if not self._backend:
            return str(self.tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False))
        if len(ids) >= LONG:  # unlike `decode`, this releases the GIL
            return str(self._backend.decode_batch([ids], skip_special_tokens=False)[0])
        return str(self._backend.decode(ids, skip_special_tokens=False))

    def text_of(self, token_ids: Iterable[int]) -> str:
        """Decode a part of a response, without what the prompt has already written."""
        return self._decode(self._shown(token_ids))

    def is_empty(self, token_ids: Iterable[int]) -> bool:
        """Return whether a turn has nothing but its end."""
        return all(token in self._hidden for token in token_ids)

    def check(self, config: Config) -> None:
        """Raises UserError if no response can be right, because even the reward's own examples aren't read as right."""
        for name, reward in parts_of(config.reward.name, config.reward.lenient).items():
            if reward.accepts:
                self._check(name, reward)

    def _check(self, name: str, reward: Reward) -> None:
        read = ""
        for response, reference in reward.accepts:
            asked = response.removeprefix(self.opened.strip()) if self.opened.strip() else response
            read = self.read(self.tokenizer(asked, add_special_tokens=False)["input_ids"])
            answer = reward.extract_answer(read)
            if answer and reward.fast_verdict(answer, reference) is None:  # only the bare example is decided at once
                answer = reward.extract_answer(read.removeprefix(self.opened))
            if answer and reward.fast_verdict(answer, reference):
                return
        raise UserError(
            f"reward.name={name} can never be satisfied: a response {response!r} reads as {read!r} with this model's "
            "tokenizer and the prompt's templates; change data.prompt_template, data.chat_template or the tokenizer"
        )
