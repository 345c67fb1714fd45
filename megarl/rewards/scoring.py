"""What a scorer gets and returns, and the limits of the workers that run it."""

from __future__ import annotations

import json
from array import array
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from megarl.types import Prompt

if TYPE_CHECKING:
    import numpy as np

Settings = Mapping[str, Any]  # the config's section `reward` as plain values: workers don't import the config's classes


@dataclass(frozen=True)
class TrainerState:
    """Training progress, under the names of transformers' TrainerState."""

    global_step: int = 0  # training steps before the one that the responses are for
    max_steps: int = 1
    epoch: float = 0.0  # passes over the training prompts in those steps
    is_world_process_zero: bool = True
    is_local_process_zero: bool = True


@dataclass(frozen=True)
class Completion:
    """A response as a reward sees it."""

    text: str
    truncated: bool = False
    token_ids: np.ndarray | None = None  # i32[R]; None: the caller has only the text
    # Of an episode, whose `text` is only the policy's last turn: all that follows the prompt, and that as messages
    whole: str | None = None
    messages: Sequence[dict[str, Any]] = ()


@dataclass(frozen=True)
class Batch:
    """Responses to one prompt: its whole group for a batched scorer, else one."""

    prompt: Prompt
    completions: Sequence[Completion]
    state: TrainerState = TrainerState()

    def without_numpy(self) -> Batch:
        """Return the batch for another interpreter. Python's own arrays have `tolist` too."""

        def plain(holder: Any) -> Any:
            return holder if holder.token_ids is None else replace(holder, token_ids=array("i", holder.token_ids))

        return Batch(plain(self.prompt), [*map(plain, self.completions)], self.state)


@dataclass(frozen=True)
class Score:
    """What a worker has found for one response. Without a value it has abstained, or says why it has failed."""

    value: float | None
    error: str = ""
    extra: dict[str, Any] = field(default_factory=dict)  # JSON values that the function has logged
    warning: str = ""  # what megarl has corrected; the user is told once
    mistake: str = ""  # why the reward has got another value than its author meant
    caused_failure: bool = False  # the response can have caused the error


Scores = list[Score] | Awaitable[list[Score]]


@dataclass(frozen=True)
class Scorer:
    score: Callable[[Any], Scores]  # of a Batch; calls that return an awaitable overlap
    batched: bool = False


@dataclass(frozen=True)
class Limits:
    """The limits of one reward's workers. Times are for one response."""

    workers: int  # on each node
    all_nodes: bool
    concurrency: int  # calls in progress, in all workers together
    cpu_seconds: float
    wall_seconds: float
    memory_bytes: int
    recycle_after: int


def reference_of(prompt: Prompt) -> str:
    """Return what a scorer may know of a problem as a text, for `RewardPool.grade`."""
    parts = {"answer": prompt.answer, "prompt": prompt.turns or prompt.text, "source": prompt.source}
    more = {"id": prompt.id, "text": prompt.text, "ground_truth": prompt.ground_truth, "row": prompt.row}
    more |= {"answer_key": prompt.answer_key} if prompt.answer_key else {}
    more |= {"options": prompt.options} if prompt.options else {}
    more |= {"list_answer": prompt.list_answer, "list_items": prompt.list_items} if prompt.list_answer else {}
    return json.dumps(parts | {"columns": prompt.columns} | more, ensure_ascii=False, default=str)


def prompt_of(reference: str) -> Prompt:
    """Undo `reference_of`. Any other text is a plain reference answer."""
    import numpy as np

    try:
        told = json.loads(reference)
        asked, answer, source, columns = (told[key] for key in ("prompt", "answer", "source", "columns"))
    except (ValueError, TypeError, KeyError, RecursionError):
        return Prompt("", "", np.zeros(0, np.int32), reference, "")
    turns = () if isinstance(asked, str) else tuple(asked)
    text = told.get("text", "\n".join(str(turn["content"]) for turn in turns) if turns else asked)
    more = {"ground_truth": told.get("ground_truth"), "row": told.get("row", {})}
    more["answer_key"] = told.get("answer_key", "")
    more["options"] = tuple(told.get("options", ()))
    more |= {"list_answer": told.get("list_answer"), "list_items": tuple(told.get("list_items", ()))}
    return Prompt(told.get("id", ""), text, np.zeros(0, np.int32), answer, source, turns, columns, **more)


def columns_of(prompt: Prompt) -> dict[str, Any]:
    """Return the row's columns, and those that data.columns picks out of nested ones; `images`, if it has any."""
    return prompt.row | prompt.columns | ({"images": [*prompt.images]} if prompt.images else {})


def ground_truth_of(prompt: Prompt) -> Any:
    """Return the answer with the type that it has in the row. Without data.answer_key, look where verl keeps it."""
    if prompt.ground_truth is not None:
        return prompt.ground_truth
    columns = columns_of(prompt)
    for place in () if prompt.answer else (columns, columns.get("reward_model")):
        if isinstance(place, dict) and "ground_truth" in place:
            return place["ground_truth"]
    return prompt.answer
