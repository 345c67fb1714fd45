"""Decodes responses to the text that rewards judge and samples keep, as it reads within the whole conversation."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from megarl.config import Config
from megarl.data.image_processor import image_processor
from megarl.data.turn_frame import closing_tokens, ends_of_turn, frame
from megarl.rewards import Reward, parts_of
from megarl.types import UserError

LONG = 256  # tokens, below which taking the GIL again would cost more than decoding them


class Reader:
    """Decodes responses. A text begins with what the prompt has already written of the response (a `<think>`). It keeps
    special tokens, except for padding and those that end the turn."""

    def __init__(self, config: Config, tokenizer: Any) -> None:
        from transformers import TokenizersBackend

        self.tokenizer, self.opened = tokenizer, frame(config.data, tokenizer).opened
        self.closing = closing_tokens(config.data, tokenizer)  # a base model's files may not list it as an end
        self.ends = ends_of_turn(config.data, config.model.path, tokenizer)
        self._hidden = {tokenizer.pad_token_id, *self.ends}
        decoding = [name for name in dir(TokenizersBackend) if name.endswith("decode")]  # a subclass may add to these
        is_plain = all(getattr(type(tokenizer), name, None) is getattr(TokenizersBackend, name) for name in decoding)
        self._backend = tokenizer.backend_tokenizer if is_plain else None
        data = config.data
        self.processor = image_processor(tokenizer.name_or_path, data.image_processor) if data.images else None

    def read(self, responses: Iterable[Iterable[int]]) -> list[str]:
        """Holds the GIL only briefly: beside it, rank 0's main thread launches kernels."""
        return [self.opened + self._decode(self._shown(response)) for response in responses]

    def _shown(self, response: Iterable[int]) -> list[int]:
        ids = response if isinstance(response, np.ndarray) else np.fromiter(response, np.int64)
        for token in self._hidden - {None}:
            ids = ids[ids != token]
        if self.processor and len(ids):  # an image's run of placeholders reads as one
            ids = ids[np.append(True, (ids[1:] != self.processor.token_id) | (ids[1:] != ids[:-1]))]
        return ids.tolist()  # type: ignore[no-any-return]

    def _decode(self, ids: list[int]) -> str:
        if self._backend and len(ids) >= LONG:  # unlike `decode`, this releases the GIL
            return str(self._backend.decode_batch([ids], skip_special_tokens=False)[0])
        return str(self.tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False))

    def text_of(self, token_ids: Iterable[int]) -> str:
        """Decode a part of a response, without what the prompt has already written."""
        return self.read([token_ids])[0].removeprefix(self.opened)

    def check(self, config: Config) -> None:
        """Raises UserError if no response can be right, because even the reward's own examples aren't read as right."""
        for name, reward in parts_of(config.reward.name, config.reward.lenient).items():
            if reward.accepts:
                self._check(name, reward)

    def _check(self, name: str, reward: Reward) -> None:
        read = ""
        for response, reference in reward.accepts:
            asked = response.removeprefix(self.opened.strip()) if self.opened.strip() else response
            read = self.read([self.tokenizer(asked, add_special_tokens=False)["input_ids"]])[0]
            answer = reward.extract_answer(read)
            if answer and reward.fast_verdict(answer, reference) is None:  # only the bare example is decided at once
                answer = reward.extract_answer(read.removeprefix(self.opened))
            if answer and reward.fast_verdict(answer, reference):
                return
        raise UserError(
            f"reward.name={name} can never be satisfied: a response {response!r} reads as {read!r} with this model's "
            "tokenizer and the prompt's templates; change data.prompt_template, data.chat_template or the tokenizer"
        )
