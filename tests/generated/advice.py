"""Follow the advice of a refusal, which reads `facts; advice`, as a user would."""

import re

import yaml
from pydantic import BaseModel

from megarl.config import Config

REMOVED = object()
VALUE = r"[\w./@-]*[\w]"
ONE_VALUE = r"(?:use|leave it at)(?: at least| at most| fp\d+ or)? (\d[\d.e-]*|true|false|auto|none|bf16)(?: here)?"


def config_keys(section=Config, prefix=""):
    for name, field in section.model_fields.items():
        kinds = [field.annotation, *getattr(field.annotation, "__args__", ())]
        inner = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, BaseModel)]
        yield from config_keys(inner[0], f"{prefix}{name}.") if inner and name != "tasks" else [prefix + name]


KEYS = [*config_keys()]


def keys_in(text):
    """The config keys that a text names, in its order."""
    words = re.findall(
        r"[a-z_][\w.]*\w", re.sub(r"tasks\.\w+[.:]", "", text)
    )  # data.eval.NAME is an entry of data.eval
    return [key for word in words for key in (word, word.rpartition(".")[0]) if key in KEYS]


def ways_on(line, settings):
    """The alternatives that a line offers: each is changes of settings."""
    facts, advice = line.rsplit("; ", 1) if "; " in line else line.rsplit(": ", 1) if ": " in line else (line, "")
    named = keys_in(re.sub(r"^model\.reference=\S+: ", "", facts))  # that only says which model it is about
    for pattern, follow in IN_WORDS.items():
        if re.search(pattern, line):
            return follow(named, settings)
    ways, advice = [], re.sub(r"tasks\.\w+\.", "", advice)  # the tasks inherit these settings
    for alternative in re.split(r",? or (?=[\w.]+=)|, or |, (?=[\w.]+=)", advice):
        changes = {
            _full(key, named): yaml.safe_load(value) for key, value in re.findall(rf"([\w.]+)=({VALUE})", alternative)
        }
        if (found := re.fullmatch(r"remove ([\w.]+)=\S+", alternative)) and (keys := keys_in(found[1])):
            changes = {keys[0]: REMOVED}
        if not changes and named:
            if found := re.fullmatch(ONE_VALUE, alternative):
                changes = {named[0]: yaml.safe_load(found[1])}
            elif re.fullmatch(r"use (less|at most that|at least that)", alternative):
                changes = {named[0]: int(re.findall(r"\d+", facts)[-1])}
            elif alternative == "raise it":
                changes = {named[-1]: int(re.findall(r"\d+", facts)[-1]) + 1}
            elif re.match(r"remove it\b", alternative):
                changes = {named[0]: REMOVED}
        if changes and None not in changes:
            ways.append(changes)
    return ways


def _full(key, named):
    """`offload` is learner.offload; of several such keys, the one that the message has named."""
    alike = [full for full in KEYS if full == key or full.endswith(f".{key}")]
    sections = [name.partition(".")[0] for name in named]
    return next((full for full in alike if full in named or full.partition(".")[0] in sections), (alike or [None])[0])


def _without_set(named, settings):
    return [{"data.eval": {name: source for name, source in settings["data.eval"].items() if name != "b"}}]


def _shorter(named, settings):
    return [{"data.max_prompt_tokens": 16, "eval.max_response_tokens": None}]


def _longer(named, settings):
    return [{"rollout.max_response_tokens": 12}]


# Advice that gives no key=value: a pattern of the line -> what a user does.
IN_WORDS = {
    r"positions; lower one of them": _shorter,
    r"data/empty.jsonl|or remove that set": _without_set,
    "increase rollout.max_response_tokens": _longer,
}
