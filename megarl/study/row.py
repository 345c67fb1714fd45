"""A row of a study: one run, with its config and where its results are."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megarl.config import Config


@dataclass(frozen=True)
class Row:
    """One run of a study."""

    recipe: str
    seed: int
    config: Config
    record: Path | None = None  # its file in study.results
    is_trial: bool = False  # of the learning-rate search

    @property
    def name(self) -> str:
        return f"{self.recipe} lr {self.config.optim.lr}" if self.is_trial else f"{self.recipe} seed {self.seed}"

    def changed(self, section: str, **values: Any) -> Row:
        """Return the row with other values of keys of one section."""
        return replace(self, config=self.config.with_settings(**{section: values}))

    @property
    def folder(self) -> Path:
        return Path(self.config.run.dir)
