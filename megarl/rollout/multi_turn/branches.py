"""The trainer's side of one episode: carries out what the environment asks, with its turns running concurrently."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from megarl.config import Config
from megarl.data.chat.templates import Unwritable
from megarl.environments.messages import (
    Begun,
    Called,
    Convert,
    Converted,
    Failed,
    Feedback,
    Fork,
    Generate,
    Metric,
    Open,
    Over,
    Reward,
    Said,
    Say,
    Tested,
    ToolError,
)
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Grammar, Request, Response, Sampling
from megarl.rollout.multi_turn.dialogue import Dialogue, PolicyMistake
from megarl.rollout.multi_turn.images import ImageReceiver
from megarl.rollout.multi_turn.parsing import Parser
from megarl.sample_endings import Ending
from megarl.types import FEEDBACK, Prompt, UserError

Generator = Callable[[list[Request], Sampling], Awaitable[list[Response]]]
MOST_REFUSED = 256  # turns in a row without room
NO_TURN = (
    "the episode ended without a turn of the policy; if episodes share a client or a default base URL, their requests "
    "reach one episode's endpoint: create the client inside each episode"
)


class Branches:
    """The conversations of an episode, by the numbers that the environment gives to them and to their turns."""

    def __init__(
        self,
        config: Config,
        reader: Reader,
        parser: Parser,
        prompt: Prompt,
        request: Request,
        sampling: Sampling,
        generate: Generator,
    ) -> None:
        self._config, self._reader, self._parser = config, reader, parser
        self._sampling, self._generate = sampling, generate
        self.main = Dialogue(config, reader, prompt, request, sampling.max_tokens)
        self._unopened, self._latest = self.main.fork(), self.main  # the latter has the episode's last turn
        self._branches = {0: self.main}
        self._images = ImageReceiver(config.data, prompt.images)
        self._before: dict[int, Dialogue] = {}  # turn -> its conversation as it was asked for
        self._after: dict[int, Dialogue] = {}
        self._running: dict[int, asyncio.Task[Said]] = {}  # branch -> its turn
        self._converting: set[asyncio.Task[Converted]] = set()
        self._is_cut = False  # whether the last turn has run out of tokens
        self._refused: list[float] = []  # when each turn since the last sampled one found no room
        self._overflowed: Dialogue | None = None  # the conversation of the latest of those
        self._method = ""  # of the environment's class, which it has called since the last turn
        self._unanswered: list[str] = []  # the tools that the last turn has called, and that haven't returned

    @property
    def is_generating(self) -> bool:
        return bool(self._running or self._converting)

    @property
    def keeps_asking_without_tokens(self) -> bool:
        """Whether the environment keeps asking without room: too often, or for over environment.seconds."""
        times = self._refused or [0.0]
        return len(times) > MOST_REFUSED or times[-1] - times[0] > self._config.environment.seconds

    async def follow(self, message: Any, on_turn: Callable[[asyncio.Task[Any]], object]) -> None:
        """Carry out a message. A turn goes on in a task, which is passed to `on_turn` when it is done.

        Raises Unwritable, and UserError.
        """
        if running := self._running.get(getattr(message, "branch", -1)):  # a turn that was given up stays in its branch
            await asyncio.wait([running])
        match message := await self._images.received(message):
            case Open(_, conversation, tools, branch, text):
                if branch not in self._branches:
                    self._branches[branch] = self._unopened.fork()
                self._branches[branch].open(conversation, tools, text)
            case Fork(_, branch, turn, repeats):
                if turn not in (turns := self._before if repeats else self._after):
                    raise Unwritable(f"fork({turn!r}): the policy has written no such turn")
                self._branches[branch] = turns[turn].fork()
            case Say(_, words, branch, rendered):
                self._branches[branch].say(words, rendered)
            case Convert():
                self._converting.add(task := asyncio.create_task(self._convert(message)))
                task.add_done_callback(self._converting.remove)
                task.add_done_callback(_retrieve)
                task.add_done_callback(on_turn)
            case Generate():
                self._start(message).add_done_callback(on_turn)
            case Reward(_, turn, value):
                if not self._config.environment.turn_rewards:
                    raise UserError(
                        "the environment calls episode.reward; set environment.turn_rewards=true, with recipe=ppo, in "
                        "a new run"
                    )
                call = self._after[turn].last
                assert call
                call.reward = (call.reward or 0.0) + value
            case ToolError():
                self.main.tree.tool_errors += 1
            case Called(_, tool, error):
                self.main.tree.tool_errors += error is not None
                self.main.tree.facts.setdefault("calls", []).append([tool, error])
                if tool in self._unanswered:
                    self._unanswered.remove(tool)
            case Metric(_, name, value):
                self.main.tree.facts.setdefault("metrics", {})[name] = value
            case Feedback(_, text):
                self.main.tree.facts[FEEDBACK] = text
            case Tested(_, output):
                self.main.tree.facts["test_output"] = output
            case Begun(_, method) if method:
                self._method = method
            case Over() if self.main.tree.is_linear and not self._running:
                self._latest.flush()

    def is_policys_mistake(self, reason: Unwritable) -> bool:
        return isinstance(reason, PolicyMistake) or self._latest.has_unwritable_turn()

    def close(self) -> None:
        """Give up the turns that the environment hasn't waited for."""
        for running in (*self._running.values(), *self._converting):
            running.cancel()

    def response(self, version: int, end: Over | Failed | None) -> Response:
        """An environment that fails for lack of tokens has not failed: its episode is truncated."""
        tree = self.main.tree
        if isinstance(end, Over) and not tree.calls:  # the score is not the policy's
            end = Failed(end.number, NO_TURN)
        if isinstance(end, Failed):
            end = self._scored(self._located(end))
        if isinstance(end, Failed) and (self._is_cut or end.is_exhausted):
            has_stage_timed_out = bool(self._config.environment.verifiers) and end.ending is Ending.TIMEOUT
            end = end if has_stage_timed_out else None  # the tests would have scored a truncated episode too
        if end and end.ending:
            tree.facts |= {"ending": str(end.ending), "reason": end.reason}
        if isinstance(end, Failed) and end.is_of_server:
            tree.facts["is_of_server"] = True
        if unread := (self._overflowed or self._latest).unread:
            tree.facts["unread"] = unread
        return self._latest.response(version, end, self._is_cut)

    def _located(self, failed: Failed) -> Failed:
        """Return the failure with the method or the tool in which it has happened, as far as that is known."""
        if self._method:
            return replace(failed, reason=f"{failed.reason.rstrip(': ')} (in {self._method})")
        if failed.ending is not Ending.TIMEOUT or not self._unanswered or self._config.environment.verifiers:
            return failed
        tool, facts = self._unanswered[0], self.main.tree.facts  # synchronous calls run in order
        facts["timed_out"] = tool
        if not self._config.environment.name:  # whose other calls may be uncounted
            facts.setdefault("calls", []).append([tool, failed.reason])
        return replace(failed, reason=f"{failed.reason} (in the tool {tool})")

    def _scored(self, failed: Failed) -> Over | Failed:
        """Apply environment.error_score or timeout_score, if the policy can have caused the failure.

        A number ends the episode with that score. The lowest score is known only once the group is graded.
        """
        environment, tree = self._config.environment, self.main.tree
        if not failed.may_be_policys or not tree.calls:
            return failed
        key = "timeout_score" if failed.ending is Ending.TIMEOUT else "error_score"
        score = getattr(environment, key)
        if score == "lowest":
            tree.facts["caused_failure"] = True
            return failed
        if score is None:
            tree.facts["unset_key"] = f"environment.{key}"
            return failed
        tree.tool_errors += 1
        tree.facts["is_scored"] = True
        return Over(failed.number, score, failed.ending, failed.reason)

    async def _convert(self, asked: Convert) -> Converted:
        return Converted(asked.number, asked.turn, await self._parser.convert(asked.question))

    def _start(self, asked: Generate) -> asyncio.Task[Said]:
        self._unanswered, self._method = [], ""
        dialogue = self._branches[asked.branch]
        dialogue.flush()
        room = dialogue.room
        request = dialogue.next_request(is_served=bool(asked.format)) if room else None
        if request and (form := asked.format) and form.grammar:
            reasoning = self._config.environment.reasoning_parser if form.reasons else None
            request = replace(request, grammar=Grammar(form.grammar, reasoning, form.template_kwargs))
        self._before[asked.turn] = dialogue.fork()
        self._running[asked.branch] = task = asyncio.create_task(self._turn(dialogue, asked, request, room))
        task.add_done_callback(partial(self._finish, asked.branch))
        return task

    def _finish(self, branch: int, task: asyncio.Task[Said]) -> None:
        del self._running[branch]
        _retrieve(task)

    async def _turn(self, dialogue: Dialogue, asked: Generate, request: Request | None, room: int) -> Said:
        if request:
            sampling = replace(self._sampling, max_tokens=min(room, asked.max_tokens or room), stop=asked.stop)
            (response,) = await self._generate([request], sampling)
            if response.finish_reason == "error":
                raise Unwritable("vLLM could not apply the request's grammar; the engine's log has the reason")
            room = dialogue.room  # concurrent turns may have used the budget meanwhile
        if not request or not room:
            self._is_cut, self._overflowed = True, dialogue
            self._refused.append(time.monotonic())
            return Said(asked.number, asked.turn, "", "length", 0, 0, is_exhausted=True)
        whole = dialogue.hear(response := response.cut(room))
        self._is_cut = is_cut = response.truncated and not dialogue.room
        self._latest, self._refused, self._overflowed = dialogue, [], None
        text, message, bad_calls = dialogue.prefill + _up_to(asked.stop, whole), dict[str, Any](), 0
        if asked.parse != "nothing":  # a message lacks the stop text, as in OpenAI's API
            content = min([text, *map(text.removesuffix, asked.stop)], key=len)
            tools = dialogue.tools if asked.parse == "tools" else ()
            message = dialogue.message(parsed := await self._parser.parse(content, tools, asked.format))
            bad_calls = self._parser.bad_calls(content, parsed) if tools else 0
            facts = self.main.tree.facts
            facts["parse_seconds"] = facts.get("parse_seconds", 0.0) + parsed.cpu_seconds
            facts["parse_timeouts"] = facts.get("parse_timeouts", 0) + parsed.is_over_budget
        offered = [tool.get("function", tool).get("name") for tool in dialogue.tools]
        called = (call["function"]["name"] for call in message.get("tool_calls", ()))
        self._unanswered = [name for name in called if name in offered]
        self._after[asked.turn] = dialogue.fork()
        counts = len(request.prompt_ids), len(response.token_ids)
        return Said(asked.number, asked.turn, text, response.finish_reason, *counts, message, is_cut, bad_calls)


def _retrieve(task: asyncio.Task[Any]) -> None:
    if not task.cancelled():
        task.exception()  # whoever still waits for the task raises it; else asyncio would log it


def _up_to(stop: Sequence[str], text: str) -> str:
    """Cut off what follows the first stop text: the last token may go on behind it."""
    ends = [text.find(one) + len(one) for one in stop if one in text]
    return text[: min(ends)] if ends else text
