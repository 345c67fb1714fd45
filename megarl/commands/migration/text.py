"""Text from another trainer's file, made safe for a YAML value, a comment or a terminal."""

import json
from typing import Any

SHOWN = 80  # characters of a value in a message


def one_line(text: str) -> str:
    """Escape line breaks and control characters, in the way that YAML reads within double quotes."""
    return "".join(
        c if c.isprintable() else f"\\u{ord(c):04x}" if ord(c) < 1 << 16 else f"\\U{ord(c):08x}" for c in text
    )


def as_yaml(value: Any) -> str:
    return one_line(json.dumps(value, ensure_ascii=False))


def shown(value: Any) -> str:
    text = one_line(value) if isinstance(value, str) and value else as_yaml(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."
