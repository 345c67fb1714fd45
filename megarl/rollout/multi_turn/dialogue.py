"""The tokens of one episode: the policy's as they were sampled, and between them the environment's, encoded apart.

Nothing is ever decoded and encoded again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.data.templates import (
    LOST_TOOLS,
    Tools,
    Unwritable,
    calls_of,
    chat_of,
    check_written,
    messages_behind,
    render,
)
from megarl.environments.messages import Failed, Over, Turn
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Response
from megarl.rollout.multi_turn.parsing import Parsed, parse_harmony
from megarl.types import Prompt, UserError


class Dialogue:
    """A prompt and what the policy and the environment say behind it, at most `limit` tokens together.

    Methods raise Unwritable for what the chat template rejects or drops; that costs only this episode.
    """

    def __init__(self, config: Config, reader: Reader, prompt: Prompt, request: Request, limit: int) -> None:
        self._config, self._reader, self._request, self._limit = config, reader, request, limit
        self.conversation: Sequence[Turn] = chat_of(
            config.data, prompt.text, prompt.turns, prompt.fields
        )  # of the prompt
        self.tools: Tools = prompt.tools
        self._context = list(request.prompt_ids)  # what the policy reads: the prompt, then the response so far
        self._token_ids: list[int] = []  # the response
        self._turns: list[tuple[int, Response]] = []  # the policy's, each with its start in the response
        self._waiting: list[Turn] = []  # messages are rendered together, before whatever follows them
        self._is_plain = False  # whether the last of them was said without a role
        self._calls: list[Turn] = []  # of the policy's last turn, if it was parsed
        self._messages: list[Turn] = []  # of both sides, from the policy's first turn on

    @property
    def room(self) -> int:
        return self._limit - len(self._token_ids)

    @property
    def has_ended(self) -> bool:
        """Whether the policy's turn is over, as a chat template sees it: only a message can follow."""
        return self._config.data.chat_template and bool(self._turns) and self._token_ids[-1] in self._reader.ends

    def open(self, conversation: Sequence[Turn], tools: Tools) -> None:
        """Replace the prompt by this conversation."""
        data, tokenizer, where = self._config.data, self._reader.tokenizer, "the episode's prompt"
        self._need_template()
        if self._token_ids:
            raise Unwritable(
                "before the policy's first turn, a message can't follow text without a role; give both a role"
            )
        if not check_written(data, tokenizer, conversation, where, tools) and list(tools) != list(self.tools):
            raise UserError(f"{self._config.environment.setting}: {LOST_TOOLS}")
        token_ids = self._encoded(render(data, tokenizer, conversation, where, tools=tools))
        if not 0 < len(token_ids) <= data.max_prompt_tokens:
            raise Unwritable(
                f"{where} has {len(token_ids)} tokens, but data.max_prompt_tokens={data.max_prompt_tokens}; increase it"
            )
        self.conversation, self.tools, self._context = conversation, tools, token_ids

    def say(self, words: str | Sequence[Turn]) -> None:
        """Add the environment's text or messages. Text behind a turn that has ended is a user message."""
        if self._turns:
            self._messages += [{"role": "user", "content": words}] if isinstance(words, str) else words
        if not isinstance(words, str):
            self._need_template()
            self._waiting, self._is_plain = [*self._waiting, *words], False
        elif self.has_ended and (self._is_plain or not self._waiting):
            said = self._waiting.pop()["content"] if self._waiting else ""
            self._waiting, self._is_plain = [*self._waiting, {"role": "user", "content": said + words}], True
        else:
            self.flush()
            self._add(self._encoded(words))

    def flush(self) -> None:
        """Render the messages that wait, and the opening of the policy's next turn."""
        messages, self._waiting = self._waiting, []
        if messages and not self._turns:
            self.open([*self.conversation, *messages], self.tools)
        elif messages:
            ids = iter([call["id"] for call in self._calls])
            for i, turn in enumerate(messages):
                if turn["role"] == "tool" and (call_id := next(ids, None)):
                    messages[i] = {"tool_call_id": call_id} | turn
            data, tokenizer = self._config.data, self._reader.tokenizer
            token_ids = messages_behind(data, tokenizer, messages, called=self._called(messages[0]))
            if token_ids and (self.has_ended or token_ids[0] == self._token_ids[-1]):
                # The template may end an earlier turn with another token than the policy did (gpt-oss: <|end|> for
                # <|return|>). The policy reads the template's and is trained on its own.
                self._context[-1] = token_ids.pop(0)
            self._add(token_ids)

    def next_request(self) -> Request:
        """Return the request for the policy's next turn."""
        if self.has_ended:
            raise Unwritable("the policy had ended its turn, and is asked again with nothing said to it")
        routed = sum(len(turn.routes) for _, turn in self._turns if turn.routes is not None)
        seed = stable_hash(self._request.seed, len(self._turns))
        return Request([*self._context], seed, self._request.due, routed)

    def hear(self, turn: Response) -> None:
        self._turns.append((len(self._token_ids), turn))
        self._add(turn.token_ids.tolist())
        self._calls = []
        self._messages.append({"role": "assistant", "content": self._reader.text_of(turn.token_ids)})

    def message(self, parsed: Parsed) -> Turn:
        """Return the policy's last turn as a message of OpenAI's API."""
        self._calls = [
            {
                # Some templates write ids into the context, so they are seeded; Mistral's require nine characters.
                "id": f"{stable_hash(self._request.seed, 'tool call', len(self._turns), i):016x}"[-9:],
                "type": "function",
                "function": {"name": name, "arguments": arguments},
            }
            for i, (name, arguments) in enumerate(parsed.calls)
        ]
        message: Turn = {"role": "assistant", "content": parsed.content or (None if self._calls else "")}
        message |= {"reasoning_content": parsed.reasoning} if parsed.reasoning else {}
        calls = {"tool_calls": calls_of({"tool_calls": self._calls})} if self._calls else {}  # arguments as in TRL
        self._messages[-1] = message | {"content": parsed.content or ""} | calls
        return message | ({"tool_calls": self._calls} if self._calls else {})

    def response(self, version: int, end: Over | Failed | None) -> Response:
        """Return the episode as a response. `version`: of the weights, for one without any sampled tokens."""
        token_ids = self._token_ids or [self._reader.tokenizer.eos_token_id]
        count = len(token_ids)
        sampled, logprobs = np.zeros(count, bool), np.zeros(count, np.float32)
        versions = np.full(count, self._turns[0][1].weight_versions[0] if self._turns else version, np.int32)
        sizes = np.zeros(count, np.int32)
        for start, turn in self._turns:
            part = slice(start, start + len(turn.token_ids))
            sampled[part], logprobs[part] = True, turn.logprobs
            versions[part], versions[part.stop :] = turn.weight_versions, turn.weight_versions[-1]
            sizes[part] = 0 if turn.support_sizes is None else turn.support_sizes
        supports = [turn.support_ids for _, turn in self._turns if turn.support_ids is not None]
        routes = [turn.routes for _, turn in self._turns if turn.routes is not None]
        is_usual = not self._turns or self._context == [*self._request.prompt_ids, *token_ids]
        return Response(
            token_ids=np.array(token_ids, np.int32),
            logprobs=logprobs,
            finish_reason="stop" if end else "length",
            weight_versions=versions,
            sampled=sampled,
            score=end.score if isinstance(end, Over) else None,
            failure=end.reason if isinstance(end, Failed) else None,
            routes=np.concatenate(routes) if routes else None,
            context_ids=None if is_usual else np.array(self._context, np.int32),
            support_sizes=sizes if supports else None,
            support_ids=np.concatenate(supports) if supports else None,
            engine=self._turns[-1][1].engine if self._turns else 0,
            messages=self._messages,
        )

    def _called(self, result: Turn) -> str:
        """Return the name of the tool that a message answers, which gpt-oss's template writes before it."""
        if result["role"] != "tool":
            return ""
        names = [call["function"]["name"] for call in self._calls]
        names = names or [name for name, _ in parse_harmony(self._reader.text_of(self._turns[-1][1].token_ids)).calls]
        return str(names[0] if names else result.get("name") or "tool")

    def _add(self, token_ids: list[int]) -> None:
        token_ids = token_ids[: self.room]
        self._token_ids += token_ids
        self._context += token_ids

    def _encoded(self, text: str) -> list[int]:
        return list(self._reader.tokenizer(text, add_special_tokens=False)["input_ids"])

    def _need_template(self) -> None:
        if not self._config.data.chat_template:
            raise UserError(
                f"{self._config.environment.setting} sends chat messages or tools, which only a chat "
                "template can write; set data.chat_template=true"
            )
