"""Read dotted keys with their values from a YAML file, a launch script or the command line."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megarl.config import yaml12
from megarl.migration.shell import Word, words
from megarl.migration.text import one_line, shown
from megarl.types import UserError

OVERRIDE = re.compile(r"\+{0,2}(\w[\w-]*(?:[.@][\w@-]+)+|model_engine|reward_model|custom_reward_function)=(.*)", re.S)
WITHIN_TEXT = re.compile(r"(?:^|[\s=-])\+{0,2}((?:actor_rollout_ref|algorithm|critic|data|reward\w*|trainer)\.[\w.]+)=")
DELETION = re.compile(r"~\w+(?:\.\w+)+")
CONFIG_NAME = re.compile(r"(?:--config-name|-cn)(?:=(.*))?", re.S)
NOT_TEXT = re.compile("|".join(pattern for pattern, _ in yaml12.CORE.values()))
YAML_KEY = re.compile(r"""[\w."'-]+:(?:\s|$)|---|\{\s*"|\{\s*$""")


@dataclass(frozen=True)
class Setting:
    value: Any
    where: str  # the file, with the line if it is known
    doubt: str = ""  # why the value can't be known


Settings = dict[str, Setting]


def read(path: Path) -> Settings:
    """Return the settings of a file. Raises UserError."""
    file = one_line(str(path))
    try:
        with path.open(encoding="utf-8-sig") as stream:
            text = stream.read(yaml12.MAX_CHARACTERS + 1)
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not UTF-8 text"
        raise UserError(f"{file} can't be read ({why}); give --from a YAML file or a launch script") from None
    if len(text) > yaml12.MAX_CHARACTERS:
        raise UserError(f"{file} has more than {yaml12.MAX_CHARACTERS:,} characters; give --from a config")
    first = next((line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")), "")
    is_yaml = path.suffix in (".yaml", ".yml", ".json") or YAML_KEY.match(first)
    if not (settings := _of_yaml(file, text) if is_yaml else _of_script(file, text)):
        raise UserError(f"{file} has no settings; expected a YAML config of verl or TRL, or verl's key=value overrides")
    return settings


def overridden(settings: Settings, arguments: list[str]) -> Settings:
    """Apply key=value arguments; `key=` removes the key, and those below it. Raises UserError."""
    for argument in arguments:
        key, equals, text = argument.lstrip("+").partition("=")
        if not key or not equals or not yaml12.is_text(argument):
            raise UserError(f"{shown(argument)}: expected key=value, with a key of the file's trainer")
        settings = {name: one for name, one in settings.items() if not f"{name}.".startswith(f"{key}.")}
        settings |= dict(_parsed(key, text, "command line")) if text else {}
    return settings


def _of_yaml(file: str, text: str) -> Settings:
    try:
        values = yaml12.load(text)
    except yaml12.InvalidYAML as error:
        where = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise UserError(f"{file}{where}: not valid YAML ({one_line(error.problem)}); correct it") from None
    return dict(_flat("", values, file)) if isinstance(values, dict) else {}


def _of_script(file: str, text: str) -> Settings:
    settings: Settings = {}
    last: dict[str, Word] = {}
    for word in _of_the_job(file, [*_joined(words(file, text))]):
        where = f"{file}, line {word.line}"
        found: Settings = {}
        if match := OVERRIDE.fullmatch(word.text):
            doubt = "only a shell knows this value"
            key, value = match.groups()
            found = {key: Setting(value, where, doubt)} if word.expands else dict(_parsed(key, value, where))
        elif name := CONFIG_NAME.fullmatch(word.text):
            found = {"defaults": Setting([name[1]], where)}
        elif DELETION.match(word.text):
            found = {word.text.partition("=")[0]: Setting(None, where)}
        else:
            found = {
                key: Setting("...", where, "it is inside a longer string") for key in WITHIN_TEXT.findall(word.text)
            }
        for key, setting in found.items():
            before = last.get(key)
            if word.is_conditional and not (before and before.text == word.text and not settings[key].doubt):
                setting = replace(setting, doubt="only a shell knows whether this line applies")
            elif before and before.text != word.text and (word.array or before.array):
                setting = replace(setting, doubt=f"line {before.line} sets it too, and a shell orders the arrays")
            settings[key], last[key] = setting, word
    return settings


def _of_the_job(file: str, found: list[Word]) -> list[Word]:
    """Return the words without arrays that the script doesn't use. Raises UserError if it starts several jobs."""
    overrides = [word for word in found if OVERRIDE.fullmatch(word.text)]
    jobs = sorted({word.program for word in overrides if word.program and not word.is_conditional})
    if len(jobs) > 1:
        raise UserError(f"{file}: lines {jobs[0]} and {jobs[1]} each start a job; give --from a copy that has one")
    arrays = {word.array for word in overrides} - {""}
    used = arrays & {name for word in found if word.expands for name in re.findall(r"\$\{?(\w+)", word.text)}
    return [word for word in found if not used or word.array not in arrays - used]


def _joined(found: Iterator[Word]) -> Iterator[Word]:
    """Turn `--config-name NAME` into one word."""
    for word in found:
        name = CONFIG_NAME.fullmatch(word.text)
        yield replace(word, text=f"{word.text}={next(found, word).text}") if name and name[1] is None else word


def _parsed(key: str, text: str, where: str) -> Iterator[tuple[str, Setting]]:
    """Read a value as Hydra does: a number, a boolean, null, a quoted text, a list, a mapping, or else plain text."""
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        value: Any = text[1:-1]
    elif key == "version":  # 0.20 is not 0.2
        value = text
    elif text.startswith(("[", "{")) or text not in ("", "~") and NOT_TEXT.fullmatch(text):
        try:
            value = yaml12.load(re.sub(r"([{,]\s*\w+):", r"\1: ", text) if text[0] == "{" else text)
        except yaml12.InvalidYAML:
            yield key, Setting(text, where, "not a valid value")
            return
    else:
        value = text
    yield from _flat(key, value, where)


def _flat(key: str, value: Any, where: str) -> Iterator[tuple[str, Setting]]:
    if not isinstance(value, dict):
        yield key, Setting(value, where)
        return
    for name, inner in value.items():
        if name != "_target_":  # Hydra's name of a section's class
            yield from _flat(f"{key}.{name}" if key else str(name), inner, where)
