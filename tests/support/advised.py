"""Read the advice of a message, `facts; advice`, as the overrides that a user would type."""

import json
import re

from generated.advice import REMOVED, ways_on

OVERRIDE = r"(?<![\w.])(?:recipe|[a-z]+(?:\.\w+)+)=[\w./@-]*\w"


def alternatives(line):
    """Return the overrides of each alternative that gives values. A key without a value is to be removed."""
    facts, _, advice = line.rpartition("; ")
    found = []
    for alternative in re.split(r", or ", advice):
        if overrides := re.findall(OVERRIDE, alternative):
            found.append(
                [override.partition("=")[0] for override in overrides] if "remove " in alternative else overrides
            )
            continue
        for way in ways_on(f"{facts}; {alternative}", {}):
            found.append([key if value is REMOVED else f"{key}={_text(value)}" for key, value in way.items()])
    return found


def followed(overrides, advised):
    """Return the overrides after the advised ones have replaced those of the same keys."""
    keys = {override.partition("=")[0] for override in advised}
    kept = [override for override in overrides if override.partition("=")[0] not in keys]
    return [*kept, *(override for override in advised if "=" in override)]


def _text(value):
    return value if isinstance(value, str) else json.dumps(value)
