"""Stores the tokens of one episode as a tree, in the order in which they arrived. A context is a path from a root.

A sampled token is stored once, after exactly the context that the engine read. Any other token is stored only if no
equal token follows the same context yet. In the tree an image's first token is a negative code (see images.py);
requests and the response have the real tokens.

`Response.episode` is the record for metrics and the report. It has `tool_errors`, `tool_seconds`, `turns` and, if there
are any, `copied`: the number of tokens of the chat template's copies that the budget didn't count. Where they apply,
it also has:

- `tools`: the schemas that the first prompt describes;
- `ending` and `reason`, if a failure or the limit on rounds has ended the episode;
- `is_scored`, if that failure has a score; else `unset_key`, if a config key would have given it one;
- `is_of_server`, if that failure comes from a network or a server;
- `calls`: the tool and the error, or None, of each counted call; `timed_out`: the tool of a call that has timed out;
- `parse_seconds` and `parse_timeouts`, if turns were parsed; `test_output`, of a Harbor task;
- `unread`: the messages after the last turn;
- `metrics`: what the environment has logged; `feedback`: its text for the teacher.

Each turn has:

- `after`: the index of the turn that it continues, or None;
- `input_messages`: the messages since that turn;
- `message` and `finish_reason`;
- `start` and `tokens`: its position and length in the response;
- `reward`, if it has one, and `tools`, if it begins a conversation with other tools than the first;
- under a grammar, `constrained` and `forced`: how many of its tokens were constrained, and how many had no alternative.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from megarl.environments.messages import Failed, Over, Turn
from megarl.grammar_masks import is_forced, merged
from megarl.rollout.engines.messages import Request, Response
from megarl.rollout.multi_turn.images import ImageCodes
from megarl.types import IMAGE_FILES


class Tip(NamedTuple):
    """Identifies a context by its last token."""

    place: int  # the position of that token in `Tree.read`
    depth: int  # the length of the context


START = Tip(-1, 0)  # the empty context


@dataclass
class Call:
    """One turn of the policy."""

    index: int  # among the episode's turns, in the order of their arrival
    after: int | None  # the index of the turn that this one continues; None if it is the first of its conversation
    input_messages: Sequence[Turn]  # what the environment has added since that turn
    message: Turn  # what the policy has written
    start: int  # the position of the turn's first token in `Tree.read`
    response: Response
    reward: float | None = None
    tools: Sequence[Turn] = ()  # that its prompt describes


class _TokenArrays(NamedTuple):
    """The per-token arrays of an episode's response, which has R tokens."""

    token_ids: np.ndarray  # i32[R]
    sampled: np.ndarray  # bool[R]
    logprobs: np.ndarray  # f32[R]
    weight_versions: np.ndarray  # i32[R]
    support_sizes: np.ndarray  # i32[R]
    turn_rewards: np.ndarray  # f32[R]


class Tree:
    """An episode's tokens, of which at most `budget` follow the first prompt. Positions count from that prompt's first
    token.

    The budget doesn't count up to `spare` further tokens of a chat template's copies of the policy's turns.
    """

    def __init__(self, request: Request, budget: int, codes: ImageCodes | None = None, spare: int = 0) -> None:
        self._spare = spare
        self._spare_used = 0
        self.request = request
        self._budget = budget
        self.codes = codes or ImageCodes()
        self.asked = self.codes.coded(request.prompt_ids, request.images)  # the prompt of the data set's row
        # All tokens, as the policy reads them. A turn may end here with another token than the one that was sampled.
        self.read: list[int] = []
        self.calls: list[Call] = []
        self.requests = 0  # how many have gone to the engines so far
        self.tool_errors = 0
        self.tool_seconds = 0.0
        self.facts: dict[str, Any] = {}  # further entries of `Response.episode`
        self._prompt_length = 0  # of the first prompt
        self._parents: dict[int, int] = {}  # position -> parent, for tokens whose parent isn't the preceding position
        self._forks: dict[int, list[int]] = {}  # the inverse of `_parents`: parent -> positions
        self._unread: set[int] = set()  # the positions of turns' last tokens that are in no later context yet
        self._routes: dict[int, np.ndarray] = {}  # position -> the experts that the engine routed the token to

    @property
    def left(self) -> int:
        """How many tokens of the episode's budget are still unused."""
        return self._budget - (len(self.read) - self._prompt_length - self._spare_used)

    @property
    def is_linear(self) -> bool:
        """Whether the tokens form a single sequence, without any branch."""
        return not self._parents

    def cost(self, tip: Tip, token_ids: Sequence[int], prompt: int, copied: int = 0) -> int:
        """Return how many tokens of the budget `extend` would use with these arguments, without changing the tree.

        The first prompt, tokens that the tree has already, and copies within the spare allowance cost nothing.
        """
        known_count = len(self._matching_positions(tip, token_ids)) if self.read else prompt
        return len(token_ids) - known_count - self._free_copies(copied, known_count)

    def _free_copies(self, copied_count: int, known_count: int) -> int:
        """Return how many tokens of a chat template's copy don't count against the budget: those after the first
        `known_count`, which the tree has already, as far as the spare allowance lasts."""
        return min(max(copied_count - known_count, 0), self._spare - self._spare_used)

    def extend(self, tip: Tip, token_ids: Sequence[int], prompt: int, copied: int = 0) -> Tip:
        """Append tokens that the policy didn't sample to the context `tip`, and return the new tip. Leading
        tokens that already follow that context in the tree are reused.

        `prompt` is the length of the context's prompt. The first `copied` of the tokens are the chat template's copy
        of a turn.
        """
        self._prompt_length = self._prompt_length or prompt
        known = self._matching_positions(tip, token_ids)
        self._spare_used += self._free_copies(min(copied, len(token_ids)), len(known))
        self._unread -= {tip.place, *known}
        parent = known[-1] if known else tip.place
        last_position = self._append(parent, token_ids[len(known) :])
        return Tip(last_position, tip.depth + len(token_ids))

    def context(self, tip: Tip) -> list[int]:
        """Return the tokens on the path from the root to `tip`, with images as codes."""
        return [*chain.from_iterable(self.read[run.start : run.stop] for run in self._path_runs(tip.place))]

    def before(self, tip: Tip) -> Tip:
        """Return the tip of this context without its last token."""
        return Tip(self._parent(tip.place), tip.depth - 1)

    def replace_last_token(self, place: int, token: int) -> bool:
        """Replace a turn's last token, at position `place`, by `token` in what the policy reads from now on.

        Return False, and change nothing, if a context already holds a different token there.
        """
        if place in self._unread:
            self.read[place] = token
            self._unread.remove(place)
        return self.read[place] == token

    def routed(self, tip: Tip) -> int:
        """Return how many leading tokens of a context already have their MoE routes recorded."""
        path = chain.from_iterable(self._path_runs(tip.place))
        return next((depth for depth, position in enumerate(path) if position not in self._routes), tip.depth)

    def add(
        self,
        tip: Tip,
        turn: Response,
        routes_from: int,
        after: int | None,
        input_messages: Sequence[Turn],
        message: Turn,
    ) -> Call:
        """Append a turn that the policy has sampled after the context `tip`, and return the turn's new `Call`.

        The turn's MoE routes, which begin at token `routes_from` of the context, are stored for tokens that have none
        yet. `after` is the index of the turn that it continues, `input_messages` the messages since then, and `message`
        the turn as a chat message.
        """
        call = Call(len(self.calls), after, input_messages, message, len(self.read), turn)
        self.calls.append(call)
        last_position = self._append(tip.place, turn.token_ids.tolist())
        self._unread.add(last_position)
        if turn.routes is not None:
            path = list(chain.from_iterable(self._path_runs(last_position)))
            for position, routes in zip(path[routes_from:], turn.routes, strict=False):
                self._routes.setdefault(position, routes)
        return call

    def transcript(self, prompt: Sequence[Turn]) -> list[Turn]:
        """Return the policy's messages of all branches in the order of their arrival, each after the environment's
        messages that were new in its context.

        The row's `prompt`, the prompt of the first turn, and a history that an agent sends again are left out.
        """
        messages: list[Turn] = []
        seen_ids: set[int] = set()  # the choices of one request share the same message objects
        prompt_keys = {_message_key(message) for message in prompt}
        for call in self.calls:
            new_messages = _new_input_messages(call, prompt_keys)
            if call.index > 0:
                messages += [message for message in new_messages if id(message) not in seen_ids]
            messages.append(call.message)
            seen_ids.update(id(message) for message in new_messages)
        return messages

    def response(
        self, version: int, end: Over | Failed | None, is_cut: bool, messages: list[Turn], eos: int
    ) -> Response:
        """Return the whole episode as one response: all tokens after the first prompt, of the policy and of the
        environment, with the score or failure from `end`. Its finish reason is "length" if `is_cut`.

        An episode without sampled tokens gets the weight version `version`, and one without any tokens gets the single
        token `eos`.
        """
        calls = self.calls
        is_linear = self.is_linear or not calls
        after_prompt = self.read[self._prompt_length :] if calls or self.is_linear else []
        arrays = self._token_arrays(self.codes.tokens(after_prompt) or [eos], version)
        support_ids = self._joined("support_ids")

        # `context_ids` is needed unless the policy has read exactly the row's prompt, followed by the response.
        read_ids = self.codes.tokens(self.read)
        has_row_prompt = self.read[: self._prompt_length] == self.asked
        read_as_sampled = read_ids[self._prompt_length :] == arrays.token_ids.tolist()
        needs_context_ids = bool(calls) and not (is_linear and has_row_prompt and read_as_sampled)
        images = self.codes.images(self.read if needs_context_ids else [*self.asked, *after_prompt])
        parents = (self._parent(position) for position in range(self._prompt_length, len(self.read)))
        return Response(
            token_ids=arrays.token_ids,
            logprobs=arrays.logprobs,
            finish_reason="length" if is_cut else "stop",
            weight_versions=arrays.weight_versions,
            sampled=arrays.sampled,
            score=end.score if isinstance(end, Over) else None,
            failure=end.reason if isinstance(end, Failed) else None,
            routes=self._all_routes(),
            context_ids=np.array(read_ids, np.int32) if needs_context_ids else None,
            support_sizes=None if support_ids is None else arrays.support_sizes,
            support_ids=support_ids,
            top_ids=self._joined("top_ids"),
            top_logprobs=self._joined("top_logprobs"),
            engine=calls[-1].response.engine if calls else 0,
            messages=messages,
            parents=None if is_linear else np.fromiter(parents, np.int32),
            episode=self._episode_record(),
            turn_rewards=arrays.turn_rewards if arrays.turn_rewards.any() else None,
            images=images if self.codes.processor else None,
            **self._grammar_fields(len(arrays.token_ids)),
        )

    def _joined(self, field: str) -> np.ndarray | None:
        """Return this array of all turns' responses, end to end, or None if no turn has it."""
        parts = [values for call in self.calls if (values := getattr(call.response, field)) is not None]
        return np.concatenate(parts) if parts else None

    def _token_arrays(self, read_ids: list[int], default_version: int) -> _TokenArrays:
        """Return the per-token arrays of the response, given the tokens that the policy has read after the prompt.

        The policy's turns get their tokens as they were sampled, and a turn's reward lies at its last token. The
        environment's tokens get zeros and the weight version of the preceding sampled token, or else of the first.
        `default_version` is for an episode without turns.
        """
        token_ids = np.array(read_ids, np.int32)
        length = len(token_ids)
        sampled = np.zeros(length, bool)
        logprobs = np.zeros(length, np.float32)
        first_version = self.calls[0].response.weight_versions[0] if self.calls else default_version
        weight_versions = np.full(length, first_version, np.int32)
        support_sizes = np.zeros(length, np.int32)
        turn_rewards = np.zeros(length, np.float32)
        for call in self.calls:
            turn = call.response
            start = call.start - self._prompt_length
            stop = start + len(turn.token_ids)
            token_ids[start:stop] = turn.token_ids
            sampled[start:stop] = True
            logprobs[start:stop] = turn.logprobs
            weight_versions[start:stop] = turn.weight_versions
            weight_versions[stop:] = turn.weight_versions[-1]
            support_sizes[start:stop] = 0 if turn.support_sizes is None else turn.support_sizes
            turn_rewards[stop - 1] = call.reward or 0
        return _TokenArrays(token_ids, sampled, logprobs, weight_versions, support_sizes, turn_rewards)

    def _grammar_fields(self, length: int) -> dict[str, Any]:
        """Merge the grammar masks of all turns, and return `grammar_index` and `grammar_masks` as keyword arguments for
        a Response of `length` tokens. Return an empty dict if no turn has masks."""
        grammars_by_start = {
            call.start - self._prompt_length: (call.response.grammar_index, call.response.grammar_masks)
            for call in self.calls
            if call.response.grammar_index is not None and call.response.grammar_masks
        }
        turn_indices, masks = merged(grammars_by_start.values())
        grammar_index = np.zeros(length, np.int32)
        for start, turn_index in zip(grammars_by_start, turn_indices, strict=True):
            grammar_index[start : start + len(turn_index)] = turn_index
        return {"grammar_index": grammar_index, "grammar_masks": masks} if masks else {}

    def _episode_record(self) -> dict[str, Any]:
        """Return `Response.episode`, the record for metrics and the report: an entry for each turn, the number of tool
        errors, the seconds spent on tools, and the number of copied tokens that the budget didn't count, if any."""
        record: dict[str, Any] = {
            "turns": [self._turn_record(call) for call in self.calls],
            "tool_errors": self.tool_errors,
            "tool_seconds": self.tool_seconds,
            **self.facts,
        }
        if self.calls and self.calls[0].tools:
            record["tools"] = [*self.calls[0].tools]
        if self._spare_used:
            record["copied"] = self._spare_used
        return record

    def _turn_record(self, call: Call) -> dict[str, Any]:
        """Return a turn's entry in `Response.episode`: the turn that it continues, its messages, its span in the
        response, its finish reason and, if it has them, its counts of constrained and forced tokens and its reward."""
        turn = call.response
        record: dict[str, Any] = {
            "after": call.after,
            "given": [*call.input_messages],
            "message": call.message,
            "start": call.start - self._prompt_length,
            "tokens": len(turn.token_ids),
            "finish_reason": turn.finish_reason,
        }
        if turn.grammar_index is not None:
            mask_is_forced = np.array([False, *map(is_forced, turn.grammar_masks or ())])  # index 0 means no mask
            record["constrained"] = int((turn.grammar_index > 0).sum())
            record["forced"] = int(mask_is_forced[turn.grammar_index].sum())
        if call.reward is not None:
            record["reward"] = call.reward
        if call.after is None and [*call.tools] != [*self.calls[0].tools]:
            record["tools"] = [*call.tools]
        return record

    def _all_routes(self) -> np.ndarray | None:
        """Return the MoE routes of the episode's tokens, [N, layers, topk], or None if none were recorded.

        Without branches, N counts the tokens that an engine has read. With branches, N counts all tokens: one that no
        engine has read predicts nothing, and gets the first token's routes as a filler.
        """
        if not self._routes:
            return None
        count = len(self._routes) if self.is_linear else len(self.read)
        filler = next(iter(self._routes.values()))
        return np.stack([self._routes.get(position, filler) for position in range(count)])

    def _parent(self, position: int) -> int:
        """Return the position of the token that precedes this one in its context, or -1 for a context's first token."""
        return self._parents.get(position, position - 1)

    def _path_runs(self, position: int) -> list[range]:
        """Return the path from the root to the token at `position`, inclusive, as runs of consecutive positions."""
        runs = []
        run_starts = [0, *self._parents]
        while position >= 0:
            start = run_starts[bisect_right(run_starts, position) - 1]
            runs.append(range(start, position + 1))
            position = self._parents.get(start, -1)
        return runs[::-1]

    def _matching_positions(self, tip: Tip, token_ids: Sequence[int]) -> list[int]:
        """Return the positions of the longest prefix of `token_ids` that already follows the context `tip` in the
        tree."""
        positions: list[int] = []
        parent = tip.place
        for token in token_ids:
            child = self._find_child(parent, token)
            if child is None:
                break
            positions.append(child)
            parent = child
        return positions

    def _find_child(self, parent: int, token: int) -> int | None:
        """Return the position of the first child of the position `parent` that holds `token`, or None."""
        following = parent + 1
        if following < len(self.read) and following not in self._parents and self.read[following] == token:
            return following
        return next((child for child in self._forks.get(parent, ()) if self.read[child] == token), None)

    def _append(self, parent: int, token_ids: Sequence[int]) -> int:
        """Store tokens as a continuation of the token at position `parent`, which starts a branch unless that token is
        the newest. Return the position of the last new token, or `parent` if there are no tokens."""
        if not token_ids:
            return parent
        start = len(self.read)
        if parent != start - 1:
            self._parents[start] = parent
            self._forks.setdefault(parent, []).append(start)
        self.read += token_ids
        return len(self.read) - 1


def _new_input_messages(call: Call, prompt_keys: set[str]) -> Sequence[Turn]:
    """Return the messages that were given to the policy before a turn, without those that only repeat earlier ones.

    A history that an agent sends again is dropped up to and including its last assistant message. From a new
    conversation's prompt, the messages in `prompt_keys` are dropped, and the keys of the others are added to that set.
    """
    messages = call.input_messages
    roles = [message["role"] for message in messages]
    opens_conversation = call.after is None
    repeats_history = "assistant" in roles if opens_conversation else roles[:1] == ["assistant"]
    if repeats_history:
        after_last_assistant = len(roles) - roles[::-1].index("assistant")
        return messages[after_last_assistant:]
    if not opens_conversation:
        return messages
    new_messages = [message for message in messages if _message_key(message) not in prompt_keys]
    for message in new_messages:
        if call.index == 0 or message is not messages[-1]:  # a later prompt's last message is new whenever it recurs
            prompt_keys.add(_message_key(message))
    return new_messages


def _message_key(message: Turn) -> str:
    """Return a string that is equal for messages with the same role, content and images."""
    return repr([message.get(field) for field in ("role", "content", IMAGE_FILES)])
