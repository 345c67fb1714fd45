"""Read dotted keys with their values from a YAML file, a launch script or the command line."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megarl.commands.migration.shell import Command, commands
from megarl.commands.migration.shell_values import Word, joined
from megarl.commands.migration.text import one_line, shown
from megarl.config import yaml12
from megarl.runtime.dotted_keys import flattened
from megarl.types import UserError

OVERRIDE = re.compile(r"\+{0,2}(\w[\w-]*(?:[.@][\w@-]+)+|model_engine|reward_model|custom_reward_function)=(.*)", re.S)
WITHIN_TEXT = re.compile(r"(?:^|[\s=-])\+{0,2}((?:actor_rollout_ref|algorithm|critic|data|reward\w*|trainer)\.[\w.]+)=")
ASSIGNMENT = re.compile(r"\w+=")
UNKNOWN_ARGUMENTS = re.compile(r"\$\w+|\$[({].*[)}]|`.*`", re.S)
UNKNOWN_KEY = re.compile(r"(?=[^=]*\.)(?=[^=]*[${`])[^=/]*=")  # dotted, with an expansion
OPEN_LIST = re.compile(r"\+*\w+\.[\w.]+=[\[{]")
DELETION = re.compile(r"~\w+(?:\.\w+)+")
CONFIG_NAME = re.compile(r"(?:--config-name|-cn)(?:=(.*))?", re.S)
NOT_TEXT = re.compile("|".join(yaml12.CORE.values()))
GROUPED_NUMBER = re.compile(r"[1-9][0-9]{0,17}(?:_[0-9]{1,18}){1,6}")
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
    if path.suffix.lower() in (".py", ".ipynb"):
        raise UserError(f"{file} is a Python program, which megarl doesn't read; give --from its settings as YAML")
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
        values = yaml12.load(text, older_types=True)
    except yaml12.InvalidYAML as error:
        where = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise UserError(
            f"{file}{where}: not valid YAML ({one_line(error.problem)}); correct it, or give --from a job's config"
        ) from None
    return dict(_flat("", values, file)) if isinstance(values, dict) else {}


def _of_script(file: str, text: str) -> Settings:
    settings: Settings = {}
    for word in _of_the_job(file, commands(file, text)):
        where = f"{file}, line {word.line}"
        if match := OVERRIDE.fullmatch(word.text):
            key, value = match.groups()
            settings |= {key: Setting(value, where, word.doubt)} if word.doubt else dict(_parsed(key, value, where))
        elif name := CONFIG_NAME.fullmatch(word.text):
            settings["defaults"] = Setting([name[1]], where, word.doubt)
        elif DELETION.match(word.text):
            settings[word.text.partition("=")[0]] = Setting(None, where, word.doubt)
        else:
            settings |= {
                key: Setting("...", where, "it is in a longer string") for key in WITHIN_TEXT.findall(word.text)
            }
    return settings


def _of_the_job(file: str, found: list[Command]) -> Iterator[Word]:
    """Yield the words that may be the job's overrides. Raises UserError if the script starts several jobs."""
    found = [replace(one, words=[*_joined(one.words)]) for one in found]
    jobs = [one for one in found if _has_overrides(one) and _names_a_program(one)]
    if len(lines := [job.words[0].line for job in jobs if not job.doubt]) > 1:
        raise UserError(f"{file}: lines {lines[0]} and {lines[1]} each start a job; give --from a copy that has one")
    if jobs:
        _refuse_cut_off_overrides(file, found[found.index(jobs[-1]) + 1 :])
    for command in (one for one in found if _has_overrides(one) or not _is_assignment(one)):
        may_be_the_job = _has_overrides(command)
        follows_overrides, doubt = False, "" if jobs == [command] else command.doubt  # the only job is the one meant
        for word in command.words:
            has_unknown_key = may_be_the_job and UNKNOWN_KEY.match(word.text)
            if word.doubt and (has_unknown_key or follows_overrides and UNKNOWN_ARGUMENTS.fullmatch(word.text)):
                raise UserError(f"{file}, line {word.line}: {shown(word.text)} may add overrides, but {word.doubt}")
            follows_overrides |= bool(OVERRIDE.fullmatch(word.text))
            yield replace(word, doubt=word.doubt or doubt)


def _refuse_cut_off_overrides(file: str, after_the_job: list[Command]) -> None:
    """The job ran without such overrides, although its author may have meant them."""
    for command in after_the_job:
        if _has_overrides(command) and not _is_assignment(command):
            raise UserError(
                f"{file}, line {command.words[0].line}: the job doesn't get these overrides, since a comment or a line "
                "without a final backslash has ended its command; remove them, or join them to the command"
            )


def _has_overrides(command: Command) -> bool:
    return any(OVERRIDE.fullmatch(word.text) for word in command.words)


def _names_a_program(command: Command) -> bool:
    return any("=" not in word.text and not DELETION.match(word.text) for word in command.words)


def _is_assignment(command: Command) -> bool:
    return all(ASSIGNMENT.match(word.text) for word in command.words)


def _joined(words: list[Word]) -> Iterator[Word]:
    """Turn `--config-name NAME` into one word, and likewise an override whose list has spaces."""
    rest = iter(words)
    for word in rest:
        if (name := CONFIG_NAME.fullmatch(word.text)) and name[1] is None:
            word = joined([word, next(rest, word)], word.line, "=")
        while OPEN_LIST.match(word.text) and word.text[-1] not in "]}" and (more := next(rest, None)):
            word = joined([word, more], word.line, " ")
        yield word


def _parsed(key: str, text: str, where: str) -> Iterator[tuple[str, Setting]]:
    """Read a value as Hydra does: a number, a boolean, null, a quoted text, a list, a mapping, or else plain text."""
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        value: Any = text[1:-1]
    elif key == "version":  # 0.20 is not 0.2
        value = text
    elif GROUPED_NUMBER.fullmatch(text):
        value = int(text)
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
    for name, inner in flattened({key: value} if key else value, lambda *_: True).items():
        if name == key or "_target_" not in name.split("."):  # Hydra's name of a section's class
            yield name, Setting(inner, where)
