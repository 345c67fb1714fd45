"""Run many checks, and refuse only after the last, so that a user learns of all mistakes at once."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from megarl.runtime.files import is_storage_failure
from megarl.runtime.messages.terminal import (
    Finding,
    HarmfulFinding,
    accept_override,
    collecting,
    deferring_refusals,
    report,
)
from megarl.types import UserError


@dataclass
class Outcome:
    """Whether a check has run to its end, so that others may use its results. Harmful findings don't end it."""

    is_complete: bool = False


class Checklist:
    """The findings and errors of the checks so far. Warnings and notes are reported as each check ends."""

    def __init__(self) -> None:
        self.findings: list[Finding] = []  # all but errors, in the order in which they were found
        self._errors: list[UserError] = []

    @property
    def refuses(self) -> bool:
        return bool(self._errors or self.harmful)

    @property
    def has_errors(self) -> bool:
        return bool(self._errors)

    @contextmanager
    def check(self) -> Iterator[Outcome]:
        """Run the block as one check. A UserError ends the block, and is kept for `refuse`."""
        outcome = Outcome()
        try:
            with collecting() as findings, deferring_refusals():
                yield outcome
            outcome.is_complete = True
        except UserError as error:
            if is_storage_failure(error):  # no mistake of the user's: a restart may get past it
                raise
            self._errors.append(error)
        finally:
            self.add(findings)

    def add(self, findings: list[Finding]) -> None:
        for finding in findings:
            if finding in self.findings:
                continue
            self.findings.append(finding)
            if finding.name is None:
                report(finding)

    def refuse(self) -> None:
        """Raise UserError with a line for each error and harmful finding, if there is any."""
        harmful = self.harmful
        errors = [*dict.fromkeys(map(str, self._errors))]
        if len(errors) == 1 and not harmful:
            raise self._errors[0]  # its type may tell the command how to word it
        lines = [
            f"{finding.message}, or accept this with {accept_override([finding.name])}"
            for finding in harmful
            if finding.name
        ]
        names = {finding.name for finding in harmful if finding.name}
        if len(names) > 1:
            lines.append(f"to accept all of these findings, add {accept_override(names)}")
        if errors:
            raise UserError("\n".join([*errors, *lines]))
        if lines:
            raise HarmfulFinding("\n".join(lines))

    @property
    def harmful(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.name]
