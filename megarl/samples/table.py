"""A row of the table of samples (docs/samples.md), and its conversion from and to the records of the loop."""

import json
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np
import xxhash
from msgspec import Struct
from msgspec.structs import asdict, replace

from megarl.rewards.unscored import score_evaluation
from megarl.sample_endings import TEST_OUTPUT, ending_of
from megarl.types import Prompt, RewardStatus, Sample, SampleGroup

Json = dict[str, Any]
_ALWAYS_WRITTEN = ("step", "extracted", "reward")  # the other columns are left out where they are null or false
_LONGEST_ANSWER, _KEPT_OF_LONGER = 65_536, 1000  # characters


class StoredSample(Struct, kw_only=True, gc=False):
    """One response with its verdict. None means that a value wasn't measured, or doesn't apply."""

    set: str = ""
    step: int | None = None
    kind: str = ""  # one of KINDS
    task: str | None = None
    data_source: str | None = None
    prompt_id: str
    row_id: str | None = None
    problem_hash: str | None = None
    sample: int
    prompt: str
    images: list[Json] | None = None
    sampled_from: str | None = None
    off_policy: bool = False
    response: str
    answer: str
    extracted: str | None = None
    vote: str | None = None
    status: RewardStatus
    reward: float | None
    parts: dict[str, float] | None = None
    finish_reason: str
    tokens: int
    weight_versions: list[int] | None = None
    ending: str = ""
    reason: str | None = None
    extra: Json | None = None
    caused_failure: bool = False
    penalised: bool = False
    metrics: dict[str, float | None] | None = None
    tools: list[Json] | None = None
    unread: list[Json] | None = None
    turns: list[Json] | None = None
    reward_input: Json | None = None
    by_token: Json | None = None

    @property
    def correct(self) -> bool:
        return self.status is RewardStatus.CORRECT


StoredGroup = list[StoredSample]  # the samples of one prompt


def stored_samples(groups: Iterable[SampleGroup], kind: str, step: int | None) -> list[StoredSample]:
    """Return the samples that a group hook has added if `kind` is "added", and else the prompts' own."""
    rows = []
    for group in groups:
        samples = group.added if kind == "added" else group.drawn
        problem_hash = _problem_hash(group) if kind == "eval" else None
        rows += [_stored(group.prompt, sample, kind, step, problem_hash) for sample in samples]
        if group.greedy and kind != "added":
            rows.append(_stored(group.prompt, group.greedy, "greedy", step))
    return rows


def _problem_hash(group: SampleGroup) -> str:
    """Hash what the policy reads, and the ground truth. An environment may make a problem out of any column."""
    prompt = group.prompt
    row = prompt.row | prompt.columns if any(sample.episode for sample in group.samples) else {}
    content = json.dumps([prompt.text, prompt.answer, [image.digest for image in prompt.images], row], default=str)
    return xxhash.xxh3_64_hexdigest(content.encode() + prompt.token_ids.tobytes())


def problem_identity(row: StoredSample) -> Hashable:
    """Return a value that the repeats of an evaluation's problem share."""
    if row.problem_hash:
        return row.problem_hash
    if row.turns is not None or not row.answer:  # the problem may be in columns that aren't stored
        return row.prompt_id
    return row.prompt, row.answer, *(image["digest"] for image in row.images or ())


def stored_answer(answer: str) -> str:
    """Return a ground truth as each sample repeats it: only the start of a very long one, such as a row's tests."""
    if len(answer) <= _LONGEST_ANSWER:
        return answer
    return f"{answer[:_KEPT_OF_LONGER]}\n[{len(answer) - _KEPT_OF_LONGER} characters left out]"


def _stored(
    prompt: Prompt, sample: Sample, kind: str, step: int | None, problem_hash: str | None = None
) -> StoredSample:
    episode = sample.episode or {}
    tested = {TEST_OUTPUT: episode[TEST_OUTPUT]} if TEST_OUTPUT in episode else {}
    of_episode: Json = {name: episode.get(name) or None for name in ("metrics", "tools", "unread", "reward_input")}
    return StoredSample(
        set=prompt.source,
        step=step,
        kind=kind,
        task=prompt.task or None,
        data_source=prompt.data_source or None,
        prompt_id=prompt.id,
        row_id=prompt.row_id or prompt.id,
        problem_hash=problem_hash,
        sample=sample.index,
        prompt=prompt.text,
        images=[*map(vars, prompt.images)] or None,
        sampled_from=sample.problem,
        off_policy=sample.off_policy,
        response=sample.text,
        answer=stored_answer(prompt.answer),
        finish_reason=sample.finish_reason,
        tokens=len(sample.response_ids),
        weight_versions=[int(sample.weight_versions[i]) for i in (0, -1)],
        ending=str(ending_of(sample)),
        reason=sample.reason or episode.get("reason"),
        extra=sample.extra | tested or None,
        turns=episode.get("turns"),
        by_token=sample.by_token or None,
        **of_episode,
        **_verdict_of(sample),
    )


def _verdict_of(sample: Sample) -> Json:
    return {
        "extracted": sample.extracted,
        "vote": sample.vote,
        "status": sample.status,
        "reward": sample.reward if sample.has_score else None,
        "parts": sample.parts or None,
        "caused_failure": sample.caused_failure,
        "penalised": sample.is_penalised,
    }


def as_values(row: StoredSample) -> Json:
    """Return the columns that a line of a samples file has."""
    columns = asdict(row).items()
    return {name: value for name, value in columns if name in _ALWAYS_WRITTEN or not (value is None or value is False)}


def as_line(row: StoredSample, ensure_ascii: bool = True) -> str:
    return json.dumps(as_values(row), ensure_ascii=ensure_ascii, default=str) + "\n"


def by_prompt(rows: Iterable[StoredSample]) -> list[StoredGroup]:
    """Group the rows of one file, in which a prompt's samples follow each other."""
    return [[*group] for _, group in groupby(rows, lambda row: (row.set, row.prompt_id, row.kind))]


def by_set(groups: Iterable[StoredGroup]) -> dict[str, list[StoredGroup]]:
    sets: dict[str, list[StoredGroup]] = {}
    for group in groups:
        sets.setdefault(group[0].set, []).append(group)
    return sets


def prompt_of(row: StoredSample) -> Prompt:
    """Return what a row knows of its prompt, which is not the data's other columns."""
    return Prompt(row.prompt_id, row.prompt, np.zeros(0, np.int32), row.answer, row.set, task=row.task or "")


def as_group(rows: StoredGroup) -> SampleGroup:
    """Return a group without tokens, for the functions that score samples. `with_verdicts` takes their results."""
    empty = np.zeros(0)
    samples = [
        Sample(
            *(row.sample, empty, empty, row.response, row.finish_reason, empty),
            *(row.status, row.extracted, row.reward, row.parts or {}),
            caused_failure=row.caused_failure,
            vote=row.vote,
        )
        for row in rows
    ]
    return SampleGroup(prompt_of(rows[0]), samples)


def with_verdicts(rows: StoredGroup, group: SampleGroup) -> StoredGroup:
    return [replace(row, **_verdict_of(sample)) for row, sample in zip(rows, group.samples, strict=True)]


def scored_as_a_whole(stored: Sequence[StoredGroup], truncated: Mapping[str, float | None]) -> list[StoredGroup]:
    """Return an evaluation that was graded in batches with the scores that a run's evaluation would give it."""
    groups = [*map(as_group, stored)]
    score_evaluation(groups, truncated)
    return [*map(with_verdicts, stored, groups, strict=True)]
