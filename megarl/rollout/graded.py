"""A step's rollout as a file, from which it is learned again without the data set, the engines or the reward.

graded_000041 begins with a line of JSON: the groups with their prompts, and the verdict of each sample with the seed by
which step_000041 has its response. Responses that the journal lacks, those of probes, follow as its records do. The
line's "verdicts" are what a resumed run takes instead of grading again.
"""

import json
from collections.abc import Container, Mapping, Sequence
from dataclasses import astuple
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from megarl.plugins.arguments import MARKS
from megarl.rewards.pool import Verdict
from megarl.rollout.engines.messages import OF_SAMPLES, Request, Response
from megarl.rollout.journal import record_of, responses_in
from megarl.rollout.selection import plain_row
from megarl.runtime.storage.formats.journal import migrate_group
from megarl.runtime.storage.lease import fence
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup, UserError

KINDS = ("groups", "replaced", "probe")


def files_of(folder: Path, step: int) -> tuple[Path, Path]:
    """Return the files of a step, from 0: that of its verdicts, and that of its responses."""
    return folder / f"graded_{step + 1:06d}", folder / f"step_{step + 1:06d}"


def write_graded(folder: Path, step: int, rollout: Rollout, also: Container[str] = ()) -> None:
    """`also`: what `journaled_arguments` gives."""
    records: list[bytes] = []

    def of_sample(sample: Sample, is_journaled: bool) -> list[Any]:
        seed = sample.seed if is_journaled and not sample.added else None  # which may have another context by now
        if sample.teacher_prompt_ids is not None and sample.teacher_logprobs is not None:
            seed = None  # the teacher was asked after the response had been journaled
        if seed is None:
            seed, shared = -1 - len(records), {name: getattr(sample, name) for name in OF_SAMPLES}
            records.append(record_of(seed, Response(sample.response_ids, sample.rollout_logprobs, **shared)))
        text = sample.text if "responses" in also else ""
        return [seed, sample.index, sample.status, sample.score, sample.parts, text, sample.added, sample.off_policy]

    def of_group(group: SampleGroup, is_journaled: bool) -> dict[str, Any]:
        lists = {"samples": group.samples, "unused": group.unused, "greedy": [group.greedy] if group.greedy else []}
        prompt = {"id": group.prompt.id, "source": group.prompt.source, "tokens": group.prompt.token_ids.tolist()}
        prompt |= {"task": group.prompt.task, "images": [*map(astuple, group.prompt.images)]}
        prompt |= {"row": plain_row(group.prompt)} if "rows" in also and is_journaled else {}
        prompt |= _stored_teacher_prompts(group.samples)
        return prompt | {name: [of_sample(one, is_journaled) for one in samples] for name, samples in lists.items()}

    groups = {kind: [of_group(group, kind != "probe") for group in getattr(rollout, kind)] for kind in KINDS}
    graded = (one for group in (*rollout.groups, *rollout.replaced) for one in group.graded)
    verdicts = [
        [one.seed, _digest(one.response_ids), one.status, one.extracted, one.reason, one.score, one.parts, one.extra]
        + [True] * one.caused_failure
        for one in graded
    ]
    states = {"requested_states": rollout.requested_states, "states": rollout.states} if "state" in also else {}
    line = json.dumps(
        groups | states | {"verdicts": verdicts}, default=lambda x: x.item() if isinstance(x, np.generic) else str(x)
    )
    file = files_of(folder, step)[0]
    fence()
    file.unlink(missing_ok=True)  # an incident may hold a link to it
    file.write_bytes(b"".join([line.encode(), b"\n", *records]))


def _stored_teacher_prompts(samples: Sequence[Sample]) -> dict[str, Any]:
    """Return a group's entry for its distinct teacher prompts, each as [token ids, the places of its samples]."""
    distinct: dict[int, list[Any]] = {}  # by the id of the array, which samples with equal prompts share
    for place, sample in enumerate(samples):
        if sample.teacher_prompt_ids is not None:
            distinct.setdefault(id(sample.teacher_prompt_ids), [sample.teacher_prompt_ids.tolist(), []])[1].append(
                place
            )
    return {"teacher_prompts": [*distinct.values()]} if distinct else {}


def recorded_verdicts(
    folder: Path, requests: Sequence[Request], responses: Mapping[int, Response], group: int
) -> dict[int, Verdict]:
    """Return place -> verdict, for each `group` of these responses that a complete step has graded.

    Time-outs and errors count too, since the later steps follow from them. Only if they are most of the step's, the
    verifier was down, and everything is graded again.
    """
    try:
        status = (file := files_of(folder, requests[0].step)[0]).stat()
        known = _verdicts_in(file, (status.st_ino, status.st_size, status.st_mtime_ns))
    except OSError, ValueError, LookupError, TypeError:
        return {}
    keys = {place: (requests[place].seed, _digest(response.token_ids)) for place, response in responses.items()}
    groups = (range(first, first + group) for first in range(0, len(requests), group))
    whole = (places for places in groups if all(keys.get(place) in known for place in places))
    return {place: known[keys[place]] for places in whole for place in places}


@lru_cache(maxsize=8)  # a step may ask for each of its groups
def _verdicts_in(path: Path, version: object) -> dict[tuple[int, int], Verdict]:
    with path.open("rb") as file:
        rows = json.loads(file.readline())["verdicts"]
        known = {
            (seed, digest): Verdict(
                RewardStatus(status), extracted, reason or "recorded", score, parts, extra, caused_failure=any(caused)
            )
            for seed, digest, status, extracted, reason, score, parts, extra, *caused in rows
        }
    return {} if sum(verdict.status.failed for verdict in known.values()) > len(known) / 2 else known


def _digest(token_ids: np.ndarray) -> int:
    return xxhash.xxh3_64_intdigest(token_ids.astype(np.int32).tobytes())


def read_graded(folder: Path, step: int) -> Rollout:
    """Return a step's samples; texts and rows only if the recipe's functions take them. Raises UserError."""
    graded, journaled = files_of(folder, step)

    def sample(seed: int, index: int, status: str, score: float | None, parts: Any, text: str, *marks: bool) -> Sample:
        verdict = {"status": RewardStatus(status), "score": score, "parts": dict(parts)}
        verdict["caused_failure"] = RewardStatus(status).failed and score is not None
        return responses[seed].as_sample(index, text, **verdict, **dict(zip(MARKS, marks, strict=False)))

    def group(stored: dict[str, Any]) -> SampleGroup:
        details = {"row": stored.get("row", {}), "task": stored["task"], "images": stored["images"]}
        prompt = Prompt(stored["id"], "", np.array(stored["tokens"], np.int32), "", stored["source"], **details)
        samples, unused, greedy = ([sample(*one) for one in stored[name]] for name in ("samples", "unused", "greedy"))
        for token_ids, places in stored.get("teacher_prompts", ()):
            teacher_prompt = np.array(token_ids, np.int32)
            for place in places:
                samples[place].teacher_prompt_ids = teacher_prompt
        return SampleGroup(prompt, samples, unused, greedy[0] if greedy else None)

    try:
        with graded.open("rb") as file:
            groups, responses = json.loads(file.readline()), responses_in(file)
        if groups["groups"]:
            with journaled.open("rb") as file:
                responses |= responses_in(file)
        learned, replaced, probe = ([group(migrate_group(stored)) for stored in groups[kind]] for kind in KINDS)
        states = {name: groups.get(name, {}) for name in ("requested_states", "states")}
        return Rollout(learned, replaced, probe, **states)
    except OSError as error:
        raise UserError(
            f"{error.filename} can't be read: {error.strerror}; a checkpoint may have replaced it"
        ) from None
    except ValueError, LookupError, TypeError:
        raise UserError(
            f"{graded} is damaged, or {journaled.name} lacks its responses; replay an earlier --step"
        ) from None
