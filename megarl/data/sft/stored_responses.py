"""Join stored samples to the rows of their data, and make demonstrations of the best ones."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from megarl.config import Config, DataConfig
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import chat_of
from megarl.data.loading import Split, Splits
from megarl.data.problems import Problems
from megarl.data.tasks import load_tasks
from megarl.plugins.images import images_of
from megarl.sample_endings import Ending
from megarl.samples.table import StoredSample
from megarl.types import IMAGE_FILES, Prompt, UserError


class DataRows:
    """Finds the row of a config's data that a sample answers, also after the file has been filtered or reordered."""

    def __init__(self, config: Config, loaded: Splits | None = None) -> None:
        self._config = config
        self._splits: dict[Split, Problems] = {**(loaded or {})}
        self._by_id: dict[Split, dict[str, list[int]]] = {}
        # The first row with a hash of either id and a text, and with that of these and a source: ids may repeat.
        self._firsts: dict[Split, dict[int, int]] = {}

    def prompt_of(self, row: StoredSample) -> Prompt:
        """Return the sample's prompt, without tokens. Raises UserError if the data no longer has it."""
        split: Split = "eval" if row.kind == "eval" else "train"
        if split not in self._firsts:
            self._index(split)
        name, firsts = row.row_id or row.prompt_id, self._firsts[split]
        keys = hash((name, row.prompt, row.set)), hash((name, row.prompt))
        places = {*self._by_id[split].get(row.prompt_id, ()), *(firsts[key] for key in keys if key in firsts)}
        candidates = (self._splits[split][place] for place in sorted(places))
        matching = [
            problem for problem in candidates if problem.text == row.prompt and name in (problem.id, problem.row_id)
        ]
        if not matching:
            raise UserError(
                f"data.{split} has no row {row.row_id or row.prompt_id} with the prompt of the stored responses; name "
                "the data that they were sampled from"
            )
        return min(matching, key=lambda problem: (problem.source != row.set, problem.id != row.prompt_id)).as_prompt()

    def _index(self, split: Split) -> None:
        if split not in self._splits:
            self._splits |= load_tasks(self._config, "eval" if split == "eval" else "train")
        by_id = self._by_id[split] = defaultdict(list)
        firsts = self._firsts[split] = {}
        for place, problem in enumerate(self._splits.get(split, ())):
            by_id[problem.id].append(place)
            for name in {problem.id, problem.row_id}:
                firsts.setdefault(hash((name, problem.text)), place)
                firsts.setdefault(hash((name, problem.text, problem.source)), place)


def is_finished(row: StoredSample) -> bool:
    """Return whether a response has ended by itself, and has a score."""
    return row.reward is not None and row.ending == Ending.ANSWER and bool(row.response)


def best_responses(rows: Iterable[StoredSample], count: int) -> list[StoredSample]:
    """Return up to `count` distinct, finished responses to each prompt: by reward, and the later ones among equals."""
    kept = defaultdict[tuple[bool, str, str], list[StoredSample]](list)
    for row in rows:
        if is_finished(row):
            best = kept[row.kind == "eval", row.set, row.prompt_id]
            ranked = sorted([row, *best], key=lambda sample: -(sample.reward or 0))
            distinct: dict[str, StoredSample] = {}
            for sample in ranked:
                distinct.setdefault(sample.response, sample)
            best[:] = [*distinct.values()][:count]
    return [row for best in kept.values() for row in best]


def demonstrations(rows: Sequence[StoredSample], config: Config) -> Iterator[dict[str, Any]]:
    """Yield rows for `megarl sft`, whose prompts are what the policy has read: the templates are already applied."""
    data_rows, tasks = DataRows(config), config.of_tasks
    for row in rows:
        prompt = data_rows.prompt_of(row)
        for columns in demonstrations_of(row, prompt, tasks[prompt.task].data):
            yield {"id": prompt.row_id or prompt.id, **columns, "templated": True}


def demonstrations_of(row: StoredSample, prompt: Prompt, data: DataConfig) -> Iterator[dict[str, Any]]:
    asked = chat_of(data, prompt.text, prompt.turns, prompt.fields, prompt.images)
    if not data.chat_template:
        if row.turns and len(row.turns) > 1:
            raise UserError(
                f"{row.prompt_id} is an episode without a chat template, so sft couldn't tell the policy's words from "
                "the environment's; sample with data.chat_template=true"
            )
        text = "\n".join(turn["content"] for turn in asked)
        yield {"prompt": f"{text}\n" if prompt.prefill else text, "completion": row.response}
        return
    turns = row.turns or [{"after": None, "given": [], "message": {"role": "assistant", "content": row.response}}]
    for messages, tools in _conversations(turns, asked):
        further = {
            "tools": (row.tools or [*prompt.tools]) if tools is None else tools,
            "images": [image.path for image in images_of(messages)],
            "chat_template_kwargs": data.chat_template_kwargs | prompt.template_kwargs,
        }
        plain = [{key: value for key, value in message.items() if key != IMAGE_FILES} for message in messages]
        yield {"messages": plain} | {name: value for name, value in further.items() if value}


def _conversations(turns: list[dict[str, Any]], asked: list[Turn]) -> Iterator[tuple[list[Turn], list[Turn] | None]]:
    """Yield each branch of an episode from its start, with its own tools if it has any.

    Each of the policy's turns is trained on once. All other messages of the assistant get the weight 0.
    """
    trained: set[int] = set()
    for last in sorted({*range(len(turns))} - {turn["after"] for turn in turns}):
        path = [last]
        while turns[path[0]]["after"] is not None:
            path.insert(0, turns[path[0]]["after"])
        messages: list[Turn] = []
        for index in path:
            context = turns[index]["given"]
            if not messages:
                context = context or asked
            elif context and context[0]["role"] == "assistant":  # the agent's own copy of the preceding turn
                context = context[1:]
            messages += [said | {"weight": 0} if said["role"] == "assistant" else said for said in context]
            messages.append(turns[index]["message"] | ({"weight": 0} if index in trained else {}))
        trained.update(path)
        yield messages, turns[path[0]].get("tools")
