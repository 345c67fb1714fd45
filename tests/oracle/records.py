"""Reads a run folder: config.yaml, metrics.jsonl, origin.json, samples/ and the journal of responses."""

import base64
import json
import struct
import zlib
from functools import lru_cache
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import yaml

from oracle.demonstrations import Demonstrations, as_dpo, as_sft
from oracle.drawn import IMAGE, Drawn
from oracle.failures import NO_VERDICT, check_failures
from oracle.prompts import Prompts, stable_hash
from oracle.report import Inconsistent, Unreplayable

BUILT_IN = Path(__file__).parents[2] / "megarl/data/base_model"
HEAD = struct.Struct("<QQ")  # of a journal's record: the size of its content, and a hash
LOWEST_TEMPERATURE = 0.01


class Run:
    """One stage. Steps count from 0, and step s is recorded under the number s + 1."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        file = file if (file := folder / "config.megarl.yaml").is_file() else folder / "config.yaml"
        values = yaml.safe_load(file.read_text())
        self.tasks, sections = values.pop("tasks", None) or {"": {"data": {}}}, values.items()
        self.config = SimpleNamespace(
            **{name: SimpleNamespace(**keys) for name, keys in sections if type(keys) is dict}
        )
        self.config.rollout.temperature = max(self.config.rollout.temperature, LOWEST_TEMPERATURE)
        self.metrics = {row["step"] - 1: row for row in rows_of(folder / "metrics.jsonl") if row["step"]}
        self.earlier, self.start, origin = None, 0, {}
        if self.config.run.init_from:
            origin = json.loads((folder / "origin.json").read_text())
            self.earlier, self.start = Run(Path(origin["checkpoint"]).parents[1]), origin["step"]
        self.metrics.pop(self.start - 1, None)  # the evaluation that a stage begins with
        self.end = max(self.metrics, default=self.start - 1) + 1
        self.model = model_folder(self.config.model.path)
        self._prompts = Prompts(self.config.data, self.model)
        self.of_tasks = {
            name: Prompts(SimpleNamespace(**values["data"] | task["data"]), self.model)
            for name, task in self.tasks.items()
        }
        self.reference = (values.get("teacher") or {}).get("model") or self.config.model.reference
        self.config.recipe.kl_top_k = values["recipe"].get("kl_top_k")
        self.config.recipe.score_centering = values["recipe"].get("score_centering", False)
        self._journal = lru_cache(1)(self._read_journal)
        self.demonstrations = None
        command = json.loads((folder / "inputs.json").read_text()).get("command")
        self.has_pairs = command == "dpo"
        if command in ("sft", "dpo"):
            (as_dpo if self.has_pairs else as_sft)(self.config)
            self.demonstrations = Demonstrations(self.config, self._prompts, origin.get("order_from_step", 0))

    def stages(self, end: int | None = None) -> list[tuple[Run, range]]:
        """Each stage from the first to this one, with the steps that lead here."""
        before = self.earlier.stages(self.start) if self.earlier else []
        return [*before, (self, range(self.start, self.end if end is None else end))]

    def samples(self, step: int) -> list[list[Drawn]]:
        """Everything that was sampled for a step, prompt by prompt, in the order of samples/."""
        if step not in self.metrics:
            raise Inconsistent("it has no metrics")
        if self.demonstrations:
            return self.demonstrations.at_step(step)
        groups = self.groups(step)
        check_failures(groups, self.added(step))
        return [[self.drawn(step, row) for row in rows] for rows in groups]

    def added(self, step: int) -> dict[str, list[dict]]:
        """Prompt -> the rows of the samples that a hook has added."""
        rows = rows_of(file) if (file := self.folder / "samples" / f"added_{step + 1:06d}.jsonl").is_file() else []
        return {name: [*of_prompt] for name, of_prompt in groupby(rows, lambda row: row["prompt_id"])}

    def groups(self, step: int) -> list[list[dict]]:
        """The rows of samples/, prompt by prompt."""
        if not (file := self.folder / "samples" / f"step_{step + 1:06d}.jsonl").is_file():
            raise Inconsistent("it has no samples")
        return [[*rows] for _, rows in groupby(rows_of(file), lambda row: row["prompt_id"])]

    def conversation_limit(self, task: str) -> int:
        """The most tokens of one response or conversation. An episode with several may have more."""
        return self.tasks[task].get("max_response_tokens") or self.config.rollout.max_response_tokens

    def drawn(self, step: int, row: dict, seed: int | None = None, prompt: list[int] | None = None) -> Drawn:
        """An added sample has another `seed`, and may be trained under another `prompt`."""
        name, index = f"sample {row['sample']} of {row['prompt_id']}", row["sample"]
        index = "greedy" if row["kind"] == "greedy" else index
        kind, number = ("greedy", 0) if index == "greedy" else ("step", index)
        response = self._journal(step).get(
            seed or stable_hash(self.config.run.seed, kind, step, row["prompt_id"], number)
        )
        if response is None:
            raise Unreplayable(f"neither rollouts/ nor {self.folder.name}.journal/ has {name}")
        tokens, versions = response["token_ids"], response["weight_versions"]
        if [len(tokens), [versions[0], versions[-1]]] != [row["tokens"], row["weight_versions"]]:
            raise Inconsistent(f"{name} has another length or other weight versions in the journal than in samples/")
        task = row.get("task", "")
        environment = vars(self.config.environment) | (self.tasks[task].get("environment") or {})
        limit = environment.get("max_tokens") or self.conversation_limit(task)
        if len(tokens) > limit:
            raise Inconsistent(f"{name} has {len(tokens)} tokens, more than its max_response_tokens")
        if not self._prompts.reads_as(tokens, row["response"]):
            raise Inconsistent(f"{name} has other tokens in the journal than its text in samples/")
        asked = row["prompt"], row["set"].removeprefix(task).removeprefix("/" * bool(task))
        prompt = prompt or self.of_tasks[task].tokens(*asked)
        context = response.get("context_ids") or prompt + tokens
        if images := self.of_tasks[task].images(*asked) if getattr(self.config.data, "images", False) else ():
            context, images = with_images(context, prompt, images, response)
        return Drawn(
            name,
            index,
            context=context,
            images=images,
            tokens=tokens,
            own=response.get("sampled") or [True] * len(tokens),
            logprobs=response["logprobs"],
            versions=versions,
            reward=row["reward"] or 0.0,
            correct=row["status"] == "correct",
            valid=row["status"] not in NO_VERDICT or bool(row.get("penalised")),
            truncated=row["finish_reason"] == "length",
            routes=response.get("routes"),
            support=supports_of(response) if getattr(self.config.rollout, "sampling_mask", False) else None,
            allowed=allowed_of(response),
            top=top_of(response),
            limit=limit,
            record=row,
            row=self.of_tasks[task].row(*asked),
            parents=response.get("parents"),
            turn_rewards=response.get("turn_rewards"),
        )

    def _read_journal(self, step: int) -> dict[int, dict]:
        name = f"step_{step + 1:06d}"
        linked = self.folder.with_name(f"{self.folder.name}.journal").glob(f"{name}.*")
        files = [*sorted(linked, key=lambda file: int(file.suffix[1:])), *self.folder.glob(f"rollouts/{name}")]
        return {seed: response for file in files for seed, response in responses_in(file)}


def with_images(context: list[int], prompt: list[int], images: tuple, response: dict) -> tuple[list[int], tuple]:
    """An episode's context with its images marked. Its first call may have the prompt's images, or none."""
    if response.get("images") == []:
        return context, ()
    end = max(i for i, token in enumerate(prompt) if token == IMAGE) + 1
    is_alike = all(token in (read, IMAGE) for token, read in zip(prompt[:end], context, strict=False))
    if not is_alike or len(response.get("images") or images) != len(images):
        raise Unreplayable("an episode has other images than its prompt, or has them elsewhere")
    return prompt[:end] + context[end:], images


def allowed_of(response: dict) -> list[list[int] | None] | None:
    if not response.get("grammar_masks"):
        return None
    numbers = [int.from_bytes(zlib.decompress(base64.b64decode(mask)), "little") for mask in response["grammar_masks"]]
    masks = [None, *([i for i in range(bits.bit_length()) if bits >> i & 1] for bits in numbers)]
    return [masks[i] for i, own in zip(response["grammar_index"], response["sampled"], strict=True) if own]


def supports_of(response: dict) -> list[list[int]]:
    ids = iter(response["support_ids"] or ())
    return [[next(ids) for _ in range(size)] for size in response["support_sizes"] or () if size]


def top_of(response: dict) -> list[dict[int, float]] | None:
    if response.get("top_ids") is None:
        return None
    rows = zip(response["top_ids"], response["top_logprobs"], strict=True)
    return [{token: logp for token, logp in zip(*row, strict=True) if logp > -np.inf} for row in rows]


def responses_in(file: Path):
    """Yield (seed, fields) of each whole record: a line of JSON, then the bytes of the arrays that it lists."""
    data, place = file.read_bytes(), 0
    while place + HEAD.size <= len(data):
        start = place + HEAD.size
        place = start + HEAD.unpack_from(data, place)[0]
        if place > len(data):  # its writer was killed
            return
        line, _, arrays = data[start:place].partition(b"\n")
        header, offset = json.loads(line), 0
        for name, (dtype, shape) in header["arrays"].items():
            array = np.frombuffer(arrays, dtype, int(np.prod(shape)), offset)
            header["fields"][name], offset = array.reshape(shape).tolist(), offset + array.nbytes
        yield header["seed"], header["fields"]


def rows_of(file: Path) -> list[dict]:
    return [json.loads(line) for line in file.read_text().split("\n") if line]


def model_folder(name: str) -> Path:
    if name == "built-in":
        return BUILT_IN
    if Path(name).expanduser().is_dir():
        return Path(name).expanduser().resolve()
    from huggingface_hub import snapshot_download

    repository, _, revision = name.partition("@")
    return Path(snapshot_download(repository, revision=revision or None, local_files_only=True))
