"""The reference's log-probs of a DPO run's pairs, kept in its folder so that each pair is scored only once.

The file is a cache: one that is missing, damaged or of other inputs is ignored, and the pairs are scored again.
"""

import hashlib
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from zipfile import BadZipFile

import numpy as np

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.outputs import publish, scratch
from megarl.types import Prompt

FILE = "logs/reference_logprobs.npz"
SAVE_SECONDS = 300  # of scoring that a kill may lose


def key_of(row: Prompt) -> int:
    return stable_hash(row.source, row.id, row.text, row.answer, row.rejected[-1]["content"])


class ReferenceScores:
    """For each pair, the summed log-probs of its chosen and of its rejected response."""

    def __init__(self, config: Config) -> None:
        self._config, self._file = config, Path(config.run.dir, FILE)
        self._scores: dict[int, list[float]] = {}
        self._saved, self._saved_at = 0, time.monotonic()

    def load(self) -> None:
        with suppress(OSError, ValueError, KeyError, EOFError, BadZipFile), np.load(self._file) as stored:
            if stored["stamp"] == _stamp(self._config):
                self._scores = dict(zip(stored["keys"].tolist(), stored["scores"].tolist(), strict=True))
        self._saved = len(self._scores)

    def __contains__(self, key: int) -> bool:
        return key in self._scores

    def of(self, rows: Sequence[Prompt]) -> np.ndarray:
        """Return f64[N, 2]."""
        return np.array([self._scores[key_of(row)] for row in rows])

    def add(self, rows: Sequence[Prompt], scores: np.ndarray) -> None:
        """Take the rows' f64[N, 2], and save from time to time."""
        self._scores.update(zip(map(key_of, rows), scores.tolist(), strict=True))
        if time.monotonic() - self._saved_at > SAVE_SECONDS:
            self.save()

    def save(self) -> None:
        """Write the file if there are new scores. A run can do without: a failure is ignored."""
        if len(self._scores) == self._saved:
            return
        keys, scores = np.array([*self._scores], np.int64), np.array([*self._scores.values()])
        with best_effort():
            self._file.parent.mkdir(exist_ok=True)
            with scratch(self._file.parent, self._file.name) as folder:
                np.savez(folder / self._file.name, stamp=_stamp(self._config), keys=keys, scores=scores)
                publish(folder / self._file.name, self._file, replace=True)
        self._saved, self._saved_at = len(self._scores), time.monotonic()


def _stamp(config: Config) -> str:
    """Return a hash of all that the scores depend on. inputs.json has the release, the models' files and the rows."""
    model = config.model.model_dump_json(exclude={"path", "reference", "base"})
    data = config.data.model_dump_json(exclude={"image_cache", "max_image_pixels"})
    inputs = Path(config.run.dir, "inputs.json").read_bytes()
    return hashlib.sha256(inputs + model.encode() + data.encode()).hexdigest()
