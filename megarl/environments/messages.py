"""Messages between the trainer and a process that plays episodes, which the trainer numbers.

The process gets a Said for each Generate and a Converted for each Convert, and answers Ping by Pong. It numbers an
episode's turns and branches; branch 0 begins with the row's prompt.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Literal

from megarl.sample_endings import Ending
from megarl.workers.parcels import Parcel
from megarl.workers.services.waits import Wait

Turn = dict[str, Any]  # a message of a conversation: role, content
Parse = Literal["nothing", "reasoning", "tools"]  # what to parse out of a turn; tools: reasoning too
Api = Literal["chat", "responses", "messages"]  # OpenAI's Chat Completions and Responses, and Anthropic's Messages
IMAGE_URL = "megarl-image:"  # with a number, it stands for an image in a ReadRequest


KEPT_STATES = 8
STOP_SECONDS = 10.0  # for a process to release its episodes, once the trainer has closed its side of the connection


class Stall(Enum):
    """What a silent episode is waiting for. A timeout can be the policy's fault only with OWN."""

    OWN = "its own code"
    NETWORK = "the network"
    OTHER_EPISODE = "another episode"
    CPU = "a core or the GIL"


@dataclass(frozen=True)
class Begin:
    """Play an episode."""

    number: int
    problem: str
    answer: str
    source: str = ""
    columns: dict[str, Any] = field(default_factory=dict)
    conversation: Sequence[Turn] = ()
    tools: Sequence[Turn] = ()
    template_kwargs: dict[str, Any] = field(default_factory=dict)
    takes_images: bool = False
    step: int = 0
    states_key: int = 0  # names the callbacks' states
    states: str | None = None  # as JSON; None: they are among the last KEPT_STATES that this process has got
    max_result_characters: int | None = None
    row: Parcel | None = None  # has `answer` and `columns`, in place of those fields


@dataclass(frozen=True)
class Said:
    """What the policy has generated."""

    number: int
    turn: int
    text: str
    finish_reason: str  # stop | length (max_tokens reached)
    read: int  # tokens, including the prompt's
    written: int
    message: Turn = field(default_factory=dict)  # if the turn was parsed
    is_exhausted: bool = False  # the turn was cut off, or never began, because no tokens were left
    bad_calls: int = 0  # tool calls that the turn has begun and that could not be parsed


@dataclass(frozen=True)
class End:
    """Give the episode up."""

    number: int


@dataclass(frozen=True)
class Ping:
    """Ask whether the process still listens."""

    silent: int | None = None  # the number of an episode whose Stall is wanted


@dataclass(frozen=True)
class Pong:
    """Answer to Ping: the process still listens."""

    stall: Stall = Stall.OWN


@dataclass(frozen=True)
class Progress:
    """The process can't answer, as its episodes' code is running. That code has moved on, and is now in `stall`."""

    stall: Stall


@dataclass(frozen=True)
class CloseFailed:
    """An episode's clean-up has failed or is slow. The episode may have ended already."""

    reason: str


@dataclass(frozen=True)
class Begun:
    """An episode's code has begun to run; until then it waited for the code of other episodes."""

    number: int
    method: str = ""  # of its class, if the episode is about to call reset or get_reward


@dataclass(frozen=True)
class Generate:
    """Ask for the policy's next words."""

    number: int
    turn: int  # number that the answer repeats
    stop: tuple[str, ...]
    max_tokens: int | None
    parse: Parse = "nothing"
    branch: int = 0
    format: Format | None = None


@dataclass(frozen=True)
class Open:
    """Set a branch's prompt, before the policy's first turn in it."""

    number: int
    conversation: Sequence[Turn]
    tools: Sequence[Turn]
    branch: int = 0
    text: str | None = None  # of the prompt, if vLLM has rendered it


@dataclass(frozen=True)
class Fork:
    """Start a branch right after a turn, or with `repeats` right before it."""

    number: int
    branch: int
    turn: int
    repeats: bool = False


@dataclass(frozen=True)
class Say:
    """Add the environment's own words, or messages, which the model's chat template writes."""

    number: int
    words: str | Sequence[Turn]
    branch: int = 0
    rendered: Rendered | None = None


@dataclass(frozen=True)
class Rendered:
    """What vLLM has rendered behind the policy's last turn, up to the opening of its next."""

    text: str
    replaces: str = ""  # if the text has that turn, rewritten: the end of the turn's prompt, which it also replaces
    is_copy: bool = False  # the agent has sent that turn back as it got it, so only the template has rewritten it


@dataclass(frozen=True)
class Convert:
    """Have vLLM read an agent's request, or write the reply."""

    number: int
    turn: int  # number that the answer repeats
    question: ReadRequest | WriteReply


@dataclass(frozen=True)
class Converted:
    number: int
    turn: int
    answer: ChatRequest | Reply | BadRequest


@dataclass(frozen=True)
class ReadRequest:
    api: Api
    body: bytes  # JSON
    has_tools: bool
    counts_tokens: bool = False  # answer with the number of the prompt's tokens


@dataclass(frozen=True)
class Format:
    """How the turns that answer a request are constrained and parsed."""

    request: bytes  # vLLM's, pickled and without its messages
    template_kwargs: dict[str, Any]
    grammar: dict[str, Any] | None  # arguments of vLLM's StructuredOutputsParams
    reasons: bool  # whether the policy may reason before the grammar applies


@dataclass(frozen=True)
class ChatRequest:
    """A request of any API, in the terms of chat completions."""

    messages: list[Turn]
    tools: list[Turn]
    text: str | None  # the whole prompt; None: the trainer renders the messages
    header: int | None  # where the text's last special token begins
    stop: tuple[str, ...]
    max_tokens: int | None
    choices: int
    may_call: bool
    parallel_calls: bool
    format: Format


@dataclass(frozen=True)
class WriteReply:
    api: Api
    request: bytes  # as in Format
    choices: list[dict[str, Any]]  # as in a chat completion
    read: int
    written: int


@dataclass(frozen=True)
class Reply:
    body: str
    is_stream: bool = False
    stored: dict[str, list[Turn]] = field(default_factory=dict)  # its id -> what it adds to the conversation


@dataclass(frozen=True)
class BadRequest:
    reason: str
    code: str | None = None


@dataclass(frozen=True)
class Reward:
    """Add to the reward of one turn."""

    number: int
    turn: int
    value: float


@dataclass(frozen=True)
class ToolError:
    """A tool call has failed."""

    number: int


@dataclass(frozen=True)
class Called:
    """A call of an existing tool has ended."""

    number: int
    tool: str
    error: str | None


@dataclass(frozen=True)
class Metric:
    number: int
    name: str
    value: float


@dataclass(frozen=True)
class Feedback:
    number: int
    text: str  # for the teacher alone


@dataclass(frozen=True)
class Tested:
    number: int
    output: str  # the end of what the task's tests have printed


@dataclass(frozen=True)
class Unseen:
    """A text stands in for an image, as the run takes none."""

    number: int


@dataclass(frozen=True)
class Waiting:
    """A tool call waits for a service, whose policy limits its time."""

    number: int
    wait: Wait


@dataclass(frozen=True)
class Outage:
    """A service stays down, and the run has to stop."""

    number: int
    reason: str


@dataclass(frozen=True)
class Over:
    """The end of an episode, with its score; None: the verifier's score counts."""

    number: int
    score: float | None
    ending: Ending | None = None  # None: its tokens tell
    reason: str = ""  # of the failure that has this score


@dataclass(frozen=True)
class Failed:
    """The end of an episode by an error."""

    number: int
    reason: str
    is_exhausted: bool = False  # the error is that no tokens were left
    ending: Ending = Ending.ERROR
    may_be_policys: bool = False  # environment.error_score or timeout_score applies
    is_of_server: bool = False  # a network or a server has failed, and may come back
