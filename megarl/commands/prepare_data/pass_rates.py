"""Read each problem's pass rate from an evaluation."""

from collections import defaultdict
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from megarl.data.decontamination import digest
from megarl.rewards.tally import tally
from megarl.samples.reader import evaluation_file, read_samples
from megarl.types import UserError


class Evaluated(NamedTuple):
    id: str
    answer: str
    rate: float | None  # the share of correct samples among those with a verdict


def read_pass_rates(evaluation: Path) -> dict[bytes, list[Evaluated]]:
    """Read an evaluation: the hash of a text -> the problems that have it."""
    file, rates = evaluation_file(evaluation), defaultdict(list)
    try:
        for (_, prompt_id), samples in groupby(read_samples(file), lambda row: (row.set, row.prompt_id)):
            first, *others = samples
            rate = tally([first, *others]).pass_rate
            rates[digest(first.prompt)].append(Evaluated(prompt_id, first.answer, rate))
    except OSError as error:
        raise UserError(
            f"--evaluation {evaluation}: {file.path} can't be read ({error.strerror}); name a megarl eval's run.dir"
        ) from None
    return rates
