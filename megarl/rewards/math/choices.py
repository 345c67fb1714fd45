r"""An answer that is a choice: `B`, `Option B`, `(B) 5`, `\textbf{(B) } 5`, `B: none of these`."""

from __future__ import annotations

import re

from megarl.rewards.math.normalise import spell

_WITH_CONTENT = re.compile(
    r"\\text\{(?:\((?P<a>[A-J])\)|(?P<b>[A-J])[).:])\}(?P<behind>.+)"
    r"|(?:\((?P<c>[A-J])\)|(?P<d>[A-J])[).])(?P<plain>(?:-?[0-9$]|-?\\(?:frac|sqrt|text|pi)).*)"
)
_LABEL = re.compile(r"\([A-J]\)|(?<![A-Za-z])[A-J][.):]")
_SEVERAL = re.compile(r"[A-J](?:\s*(?:(?:[,;]|and\b)\s*)?[A-J])+")
_LETTER = re.compile(
    r"\(?(?P<a>[A-J])\)?|(?i:(?:option|choice|answer)s? ?\(?)(?P<b>[A-Ja-j])\)?"
    r"|\(?(?P<c>[A-Ja-j])\)?(?:[:.)]| ?-) ?[A-Za-z][A-Za-z ,'-]*"
)


def choice(text: str) -> tuple[str, str]:
    """Return a choice's letter and its content, "" if only the letter is given; ("", text) if the text is no choice."""
    found = _WITH_CONTENT.fullmatch(spell(text))
    if found and not _LABEL.search(content := found["behind"] or found["plain"], 1):  # else it lists all options
        return found["a"] or found["b"] or found["c"] or found["d"], content
    letter = _LETTER.fullmatch(re.sub(r"\\text\{([^{}]*)\}", r"\1", spell(text)).strip())
    return ((letter["a"] or letter["b"] or letter["c"]).upper(), "") if letter else ("", text)


def several(text: str) -> list[str]:
    """Return the letters of several choices, written as A, B, D or ABD or alike; an empty list for any other text."""
    return re.findall("[A-J]", text) if _SEVERAL.fullmatch(text.strip()) else []
