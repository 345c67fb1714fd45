"""What the checks hand to a run."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from megarl.config import Config
from megarl.data.checked import CheckedData
from megarl.data.loading import LoadedData
from megarl.run.data_check import NewDataCheck
from megarl.run.data_record import record_data
from megarl.run.resume import run_folder
from megarl.runtime.messages.terminal import Finding


@dataclass(frozen=True)
class CheckedRun:
    """A run that has passed its checks. Rank 0 holds it, and gives all ranks its config."""

    config: Config  # with every choice made that follows from the data and the models; nothing changes it afterwards
    data: CheckedData
    findings: tuple[Finding, ...] = ()  # the warnings and notes, which have been reported
    new_data_check: NewDataCheck | None = None  # for the run's folder to keep

    @property
    def problems(self) -> LoadedData:
        return self.data.problems

    @contextmanager
    def holding_folder(self, command: str, resume: bool) -> Iterator[None]:
        """Lock the run's folder, and record there what the run begins from, and its data. For rank 0."""
        folder = Path(self.config.run.dir)
        with run_folder(self.config, command, resume, self.problems):
            record_data(folder, self.config, self.data)
            if self.new_data_check:
                self.new_data_check.keep(folder)
            yield
