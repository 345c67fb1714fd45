"""Replay a run's recorded responses through n-gram drafts, and print the tokens that a decode step would yield.

    python tools/bench/drafts.py RUN [--tokens 1000000]

It reads the journal in RUN/rollouts, which holds the steps since the last checkpoint. A draft is what followed the
latest longest match of the last tokens, as in vLLM. Rejection sampling accepts it as often as the policy samples it,
so the replay is unbiased. No GPU is needed.
"""

import argparse
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from megarl.planner.drafts import USUAL_DRAFTS
from megarl.rollout.engines.speculation import LOOKUP
from megarl.rollout.graded import read_graded
from megarl.rollout.journal import FOLDER
from megarl.types import UserError

DRAFTS = (1, 2, 4, 8)
Trace = tuple[list[int], list[bool]]  # a context's tokens, and whether the policy has sampled each


def match_ends(tokens: Sequence[int]) -> list[int | None]:
    """Return for each position where the latest earlier copy of the longest matching n-gram before it has ended."""
    latest: dict[tuple[int, ...], int] = {}
    ends: list[int | None] = []
    for position in range(len(tokens)):
        end = None
        for size in range(LOOKUP["prompt_lookup_min"], min(LOOKUP["prompt_lookup_max"], position) + 1):
            ngram = tuple(tokens[position - size : position])
            end, latest[ngram] = latest.get(ngram, end), position
        ends.append(end)
    return ends


def decode_steps(trace: Trace, ends: Sequence[int | None], drafts: int) -> int:
    """Return the number of steps in which an engine would have sampled the policy's tokens."""
    (tokens, is_sampled), position, steps = trace, 0, 0
    while position < len(tokens):
        if not is_sampled[position]:
            position += 1
            continue
        source, start = ends[position], position
        draft = [] if source is None else tokens[source : min(source + drafts, start)]
        for token in draft:
            if position + 1 == len(tokens) or not is_sampled[position + 1] or tokens[position] != token:
                break
            position += 1
        position, steps = position + 1, steps + 1
    return steps


def recorded_traces(run: Path) -> Iterator[Trace]:
    """Yield the responses of the journal's complete steps. Episodes with branches are left out."""
    for file in sorted((run / FOLDER).glob("graded_*")):
        for group in read_graded(run / FOLDER, int(file.name.rpartition("_")[2]) - 1).groups:
            prompt = group.prompt.token_ids.tolist()
            for sample in (sample for sample in group.samples if sample.parents is None):
                response = sample.response_ids.tolist()
                is_sampled = [True] * len(response) if sample.sampled is None else sample.sampled.tolist()
                yield prompt + response, [False] * len(prompt) + is_sampled


def acceptance(traces: Sequence[Trace]) -> dict[int, float]:
    """Return the tokens per decode step, by the number of drafts."""
    tokens, ends = sum(sum(is_sampled) for _, is_sampled in traces), [match_ends(trace[0]) for trace in traces]
    steps = {drafts: sum(map(decode_steps, traces, ends, [drafts] * len(traces), strict=True)) for drafts in DRAFTS}
    return {drafts: tokens / count for drafts, count in steps.items()}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path)
    parser.add_argument("--tokens", type=int, default=1_000_000, help="replay random responses with about so many")
    options = parser.parse_args(arguments)
    try:
        traces = [trace for trace in recorded_traces(options.run) if any(trace[1])]
    except UserError as error:
        sys.exit(str(error))
    if not traces:
        sys.exit(f"{options.run / FOLDER} has no complete step; use a run that has trained since its last checkpoint")
    random.Random(0).shuffle(traces)
    chosen, tokens = [], 0
    while traces and (tokens < options.tokens or not chosen):
        chosen.append(traces.pop())
        tokens += sum(chosen[-1][1])
    lengths = acceptance(chosen)
    print(f"{len(chosen):,} responses with {tokens:,} sampled tokens. Tokens per decode step:")
    for drafts, length in lengths.items():
        print(f"  rollout.speculative_tokens={drafts}: {length:.2f}")
    setting = f"rollout.speculative_tokens={USUAL_DRAFTS} --acceptance {lengths[USUAL_DRAFTS]:.2f}"
    print(f"For the time that this would save: megarl plan CONFIG {setting}")


if __name__ == "__main__":
    main()
