"""The evaluation sets that data.eval names, each with a name and a source."""

import re
from os.path import expanduser
from pathlib import Path
from typing import NamedTuple

GYM = "reasoning_gym:"  # begins a source that this library generates
VERIFIERS = re.compile(r"verifiers(\(.*)?", re.DOTALL)  # a source that is the tasks of environment.verifiers


class EvalSet(NamedTuple):
    """An evaluation set: its name, its file or hub data set, and whether the config gives the name itself."""

    name: str
    source: str
    is_named: bool


def expanded(text: str) -> str:
    """SOURCE or NAME=SOURCE with the home folder in place of ~."""
    name, equals, source = text.partition("=")
    return f"{name}={expanduser(source)}" if equals and not text.startswith("~") else expanduser(text)


def eval_sets(value: str | list[str] | dict[str, str] | None) -> list[EvalSet]:
    """Return the sets that data.eval names. A bare name that can't be a file or hub data set is that of a known set.

    Files of one name, such as gsm8k/test.parquet and math/test.parquet, are named by their folders.
    """
    if isinstance(value, dict):
        return [EvalSet(name, source, True) for name, source in value.items()]
    sets = []
    for text in [value] if isinstance(value, str) else value or []:
        name, equals, source = text.partition("=")
        if equals and re.fullmatch(r"[\w.-]+", name) and source:
            sets.append(EvalSet(name, source, True))
        elif known := re.fullmatch(r"([a-z0-9]+)(@\S+)?", text):
            sets.append(EvalSet(known[1], text, text not in ("arithmetic", "verifiers")))
        else:
            sets.append(EvalSet(set_name(text), text, False))
    names = [one.name for one in sets]
    alike = [one for one in sets if names.count(one.name) > 1 and not one.is_named and Path(one.source).parent.name]
    return [one._replace(name=Path(one.source).parent.name) if one in alike else one for one in sets]


def set_name(source: str) -> str:
    """Return the last part of a file, folder or hub data set; of a pattern its fixed characters, else its folder."""
    if source.startswith(GYM):
        return source.removeprefix(GYM).partition("(")[0].strip()
    if VERIFIERS.fullmatch(source):
        return "verifiers"
    is_pinned = re.fullmatch(r"[\w.-]+/[\w.-]+@\S+", source) and not Path(source.partition("/")[0]).exists()
    path = Path(source.partition("@")[0] if is_pinned else source)
    name = path.name.removesuffix(".jsonl").removesuffix(".parquet")
    if not re.search(r"[*?[]", name):
        return name
    return re.sub(r"\[.*?\]|[*?]", "", name).strip("-_.") or path.parent.name
