r"""Find LaTeX commands whose backslash was read as an escape, as \f is in JSON's "\frac"."""

import json
import re

from megarl.data.benchmarks import UnusableRow
from megarl.data.problems import Problem
from megarl.runtime.messages.log import ADVICE, CORRECTED
from megarl.runtime.messages.terminal import warn

# No valid text has a form feed or a backspace before these letters. Only `f`, a backspace and `f` is a bold f.
_CERTAIN = re.compile(
    r"\f(?:rac(?![a-z])|orall\b|box(?=\{))|\x08(?:oxed|eta|inom|egin|ar|mod|ig|ullet|matrix|(?<![f_]\x08)f)"
)
# A tab or a line break before these letters may be what the author wrote.
_LIKELY = re.compile(
    r"\t(?:imes\b|ext[a-z]*(?=\{)|heta\b|frac(?=[{\d])|riangle\b|ilde(?=\{)|an(?=[\\^]))"
    r"|\r(?:ight(?![a-z])|ightarrow|ho\b|angle\b|floor|ceil)|\n(?:abla\b|otin\b)"
)
_POSSIBLE = r"(?<= )\neq(?= ?[-\d\\])"  # a line may well begin with eq1
_ANY = re.compile(f"{_CERTAIN.pattern}|{_LIKELY.pattern}|{_POSSIBLE}")


class LostBackslashes:
    """Checks the problems of one source. If it `restores`, it puts back those backslashes of which it is sure."""

    def __init__(self, restores: bool) -> None:
        self._restores = restores
        self._restored, self._first_restored = 0, ""
        self._kept, self._first_kept = 0, ""

    def checked(self, where: str, problem: Problem) -> Problem:
        if not (command := _command_in(problem.text, _ANY) or _command_in(problem.answer, _ANY)):
            return problem
        if self._restores and (certain := _command_in(problem.text, _CERTAIN)):
            self._restored += 1
            self._first_restored = self._first_restored or f"{where}: {_described('the row has', certain)}"
            turns = tuple(turn | {"content": _with_backslashes(turn["content"])} for turn in problem.turns)
            return problem.replaced(text=_with_backslashes(problem.text), turns=turns)
        self._kept += 1
        self._first_kept = self._first_kept or f"{where}: {_described('the row may have', command)}"
        return problem

    def report(self) -> None:
        if self._restored:
            warn(CORRECTED, f"{self._first_restored} (restored in {self._restored} rows)")
        if self._kept:
            warn(ADVICE, f"{self._first_kept} ({self._kept} such rows stay as they are)")


def check_answer(where: str, answer: str, is_math: bool) -> None:
    """Raise UnusableRow for a ground truth that has lost a backslash. No mathematical answer has tabs or lines."""
    if command := _command_in(answer, _ANY if is_math else _CERTAIN):
        raise UnusableRow(f"{where}: {_described('the answer has', command)}")


def _command_in(text: str, pattern: re.Pattern[str]) -> str | None:
    found = pattern.search(text)
    return _escaped(found) if found else None


def _with_backslashes(text: str) -> str:
    """Restore the commands of a text whose author is known to write single backslashes."""
    return _LIKELY.sub(_escaped, _CERTAIN.sub(_escaped, text))


def _escaped(found: re.Match[str]) -> str:
    return json.dumps(found[0])[1:-1]


def _described(subject: str, command: str) -> str:
    return f"{subject} a control character from {command} written with one backslash; in JSON, write \\{command}"
