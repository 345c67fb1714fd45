"""The results of a part of the GPU check, written line by line, so that a stopped part keeps what it had."""

import json
import math
import os
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

HEALTHY_SHARE = 0.5  # of a limit at which a run is stopped


class Report:
    """Writes a part's results. `folder` is for files that parts need; the part should end within `seconds`.

    `toy`: use tiny models, as a dry run does too. Ranks other than 0 write only failures and warnings.
    """

    def __init__(
        self, file: Path, folder: Path, dry_run: bool, seconds: float, toy: bool = False, ranks_per_node: int = 1
    ) -> None:
        self.file, self.folder, self.dry_run, self.toy = file, folder, dry_run, toy or dry_run
        self.ranks_per_node = ranks_per_node
        self.pretrained: str | None = None  # the folder of a pretrained model for whole jobs
        self.is_crowded = False  # whether other parts run at the same time
        self.errors = 0  # exceptions in attempts
        self._rank, self._ends = int(os.environ.get("RANK", 0)), time.monotonic() + seconds

    @property
    def seconds_left(self) -> float:
        return self._ends - time.monotonic()

    def number(self, name: str, value: float | str, unit: str = "") -> None:
        self._write(name=name, value=value, unit=unit, limit=None, holds=None)

    def timing(self, name: str, value: float, unit: str) -> None:
        """Report a time or a rate. At toy size, or beside other parts, it says nothing; only a dry run keeps it."""
        if self.dry_run or not (self.toy or self.is_crowded):
            self.number(name, value, unit)

    def at_most(self, name: str, value: float, limit: float, unit: str = "", **more: str) -> None:
        self._write(name=name, value=value, unit=unit, limit=limit, holds=bool(value <= limit), **more)

    def holds(self, name: str, holds: bool, value: float | str = "", **more: str) -> None:
        value = value or ("yes" if holds else "no")
        self._write(name=name, value=value, unit="", limit=None, holds=bool(holds), **more)

    def warning(self, name: str, text: str) -> None:
        self._write(name=name, value=text, unit="", limit=None, holds=None, warning=True)

    def skipped(self, name: str, reason: str) -> None:
        self._write(name=name, skipped=reason, holds=None)

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Report an exception inside as a failed result, so that the code after it still runs."""
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            self.errors += 1
            said = f"{type(error).__name__}: {(str(error).splitlines() or [''])[0][:150]}"
            self.holds(name, False, said, traceback=traceback.format_exc())

    def _write(self, **result: Any) -> None:
        if self._rank:
            if result["holds"] is not False and "warning" not in result:
                return
            result["rank"] = self._rank
        if isinstance(value := result.get("value"), float) and not math.isfinite(value):
            result["value"] = str(value)  # JSON has no NaN
        with self.file.open("a") as file:
            file.write(json.dumps(result) + "\n")
