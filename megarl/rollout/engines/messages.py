"""Messages between the trainer and an engine's process.

The engine gets Start, StartUpdate, CallWorkers and CallEngine, and answers each with a Done before the next is sent.
Submit and Abort can be sent at any time and have no answer of their own. The engine sends Done, Refused, Finished and
Progress, and a final WorkerDied if it can't go on. The leader of a multi-node engine gets FindPort before Start; its
followers get only Start.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from megarl.models.weights import Manifest
from megarl.rollout.engines.usage import Usage
from megarl.rollout.weight_sync.transfer import WeightTransferError
from megarl.types import Image, Sample

NO_STEP = -1  # the `step` of requests that start before those of any training step
# The fields that a Response and a Sample have in common.
OF_SAMPLES = (
    "finish_reason",
    "weight_versions",
    "sampled",
    "context_ids",
    "routes",
    "support_sizes",
    "support_ids",
    "engine",
    "teacher_logprobs",
    "teacher_ids",
    "parents",
    "episode",
    "turn_rewards",
    "images",
    "grammar_index",
    "grammar_masks",
    "top_ids",
    "top_logprobs",
)


@dataclass(frozen=True)
class Grammar:
    """What constrains a response: a forced tool call, a JSON schema or another structured output."""

    parameters: dict[str, Any]  # of vLLM's StructuredOutputsParams
    reasoning_parser: str | None = None  # the grammar applies after the reasoning that this parser finds
    template_kwargs: dict[str, Any] = field(default_factory=dict)  # for that parser


@dataclass(frozen=True)
class Sampling:
    """How to sample a response. The recorded log-probs are those of the distribution that was sampled from."""

    temperature: float
    top_p: float
    top_k: int
    max_tokens: int
    stop: tuple[str, ...] = ()  # texts that also end a response
    ignore_eos: bool = False  # whether no token ends a response
    keeps_support: bool = False  # whether responses list the tokens that top_p and top_k kept
    top_logprobs: int = 0  # how many of the likeliest tokens responses list at each position, with their log-probs


@dataclass(frozen=True)
class Request:
    """One response to sample. Requests with a smaller `step`, the training step that waits for them, start first."""

    prompt_ids: list[int]
    seed: int
    step: int = NO_STEP
    routes_from: int = 0  # with routing replay: the first token of the prompt whose routes are wanted
    images: tuple[Image, ...] = ()  # of the placeholders in `prompt_ids`
    grammar: Grammar | None = None
    history: int = field(default=0, kw_only=True)  # leading tokens of the prompt that an earlier turn has computed


@dataclass(frozen=True)
class Response:
    """One response. In an episode it includes what the environment has said, with log-probs of 0."""

    token_ids: np.ndarray  # i32[R]
    logprobs: np.ndarray  # f32[R]
    finish_reason: str  # "stop" | "length"
    weight_versions: np.ndarray  # i32[R], version of the weights that sampled each token
    sampled: np.ndarray | None = None  # bool[R], whether the policy sampled the token; None: all
    score: float | None = None  # from the environment; None: the verifier decides
    failure: str | None = None  # why the environment failed, if it did
    # u8 or u16[N, layers, experts a token], with routing replay: the experts of the N tokens from `routes_from` on that
    # the engine has run, which excludes the last one
    routes: np.ndarray | None = None
    context_ids: np.ndarray | None = None  # i32[P + R], of an episode: see Sample.context_ids
    support_sizes: np.ndarray | None = None  # i32[R], with Sampling.keeps_support: see Sample.support_sizes
    support_ids: np.ndarray | None = None
    engine: int = 0  # that generated it, or the last turn of an episode
    messages: list[dict[str, Any]] | None = None  # of an episode: what both sides have said after the prompt
    teacher_logprobs: np.ndarray | None = None  # this and the rest: as in Sample
    teacher_ids: np.ndarray | None = None
    parents: np.ndarray | None = None  # with these, there are `context_ids`
    episode: dict[str, Any] | None = None
    turn_rewards: np.ndarray | None = None
    images: tuple[Image, ...] | None = None  # of an episode: see Sample.images
    grammar_index: np.ndarray | None = None  # this and the rest: as in Sample
    grammar_masks: list[str] | None = None
    top_ids: np.ndarray | None = None
    top_logprobs: np.ndarray | None = None

    def as_sample(self, index: int, text: str = "", **verdict: Any) -> Sample:
        shared = {name: getattr(self, name) for name in OF_SAMPLES}
        return Sample(index, self.token_ids, self.logprobs, text, **shared, **verdict)

    @property
    def truncated(self) -> bool:
        return self.finish_reason == "length"

    @property
    def last_turn(self) -> slice:
        """The slice of the policy's last turn: its last tokens, with none of the environment's in between."""
        if self.sampled is None:
            return slice(0, len(self.token_ids))
        if self.parents is not None and self.episode:
            last = self.episode["turns"][-1]
            return slice(last["start"], last["start"] + last["tokens"])
        own = np.flatnonzero(self.sampled)
        end = int(own[-1]) + 1 if len(own) else 0
        others = np.flatnonzero(~self.sampled[:end])
        return slice(int(others[-1]) + 1 if len(others) else 0, end)

    def path_to(self, place: int) -> np.ndarray:
        """Return i64[depth]: the places in `context_ids` of a response token's context, and then its own."""
        assert self.parents is not None and self.context_ids is not None
        prompt = len(self.context_ids) - len(self.parents)
        parents, path = [*range(-1, prompt - 1), *self.parents.tolist()], [prompt + place]
        while (parent := parents[path[-1]]) >= 0:
            path.append(parent)
        return np.array(path[::-1])

    def cut(self, tokens: int) -> Response:
        """Return an engine's response as it would be with this limit."""
        if (excess := len(self.token_ids) - tokens) <= 0:
            return self
        names = ("token_ids", "logprobs", "weight_versions", "routes", "support_sizes", "grammar_index")
        of_top = ("top_ids", "top_logprobs")
        kept = {name: values[:-excess] for name in names + of_top if (values := getattr(self, name)) is not None}
        if self.support_ids is not None:
            kept["support_ids"] = self.support_ids[: kept["support_sizes"].sum()]
        return replace(self, finish_reason="length", **kept)


@dataclass(frozen=True)
class Start:
    """Load the model with these arguments of vllm.LLM."""

    options: dict[str, Any]
    ends: tuple[int, ...]  # tokens that end a response, besides the model's own
    manifest: Manifest  # the tensors that every update will bring
    address: str | None = None  # at which the other nodes of a multi-node engine reach this one


@dataclass(frozen=True)
class FindPort:
    """Answer with the number of a free TCP port, for the rendezvous of a multi-node engine."""


@dataclass(frozen=True)
class StartUpdate:
    """Prepare for new weights, once every response in progress is finished or has grown by `patience` tokens since the
    last update (None: once all are finished). No other response starts meanwhile."""

    update: int  # number of the update; later ones have higher numbers
    patience: int | None = None


@dataclass(frozen=True)
class CallWorkers:
    """Have each of vLLM's workers call a `sync_` method of `weight_sync.vllm_worker`, with its own argument if any."""

    method: str
    arguments: list[Any] | None = None


@dataclass(frozen=True)
class CallEngine:
    """Call a method of `vllm_engine.Engine`, between two steps of generation."""

    method: Literal["finish_update", "verify_weights", "sleep", "wake", "profile"]
    arguments: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Submit:
    """Requests, each with the number that its response will carry."""

    requests: list[tuple[int, Request]]
    sampling: Sampling
    fresh: bool = True  # if idle, empty the prefix cache first: then results don't depend on earlier requests


@dataclass(frozen=True)
class Abort:
    """Give up the requests with these numbers, unless they are finished."""

    numbers: list[int]


@dataclass(frozen=True)
class Done:
    """The last command was carried out, or failed with this error."""

    error: WeightTransferError | None = None
    results: list[Any] = field(default_factory=list)  # of CallWorkers, one for each worker; of Start, the cache's size


@dataclass(frozen=True)
class Refused:
    """A request can't be served, by this engine or any other."""

    number: int
    reason: str


@dataclass(frozen=True)
class Finished:
    """The responses that a step of generation has finished, with their numbers."""

    responses: list[tuple[int, Response]]
    busy: float  # seconds of generation so far
    usage: Usage = field(default_factory=Usage)  # since the last Finished or Progress


@dataclass(frozen=True)
class Progress:
    """Sent about every second while no response finishes."""

    tokens: int  # of all unfinished responses
    busy: float
    usage: Usage = field(default_factory=Usage)
