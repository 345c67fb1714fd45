"""The rich console of all commands: it reads no markup or emoji codes, and escapes control characters."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions
from rich.segment import Segment
from rich.text import Text

from megarl.runtime.messages.terminal import printable


class PlainConsole(Console):
    """Prints every string literally, in tables and titles too. Styles come from rich's Text objects."""

    def __init__(self, **options: Any) -> None:
        # A notebook's kernel sets FORCE_COLOR, from which rich would conclude that it can redraw lines there.
        stream = options.get("file") or (sys.stderr if options.get("stderr") else sys.stdout)
        is_terminal = "TTY_COMPATIBLE" in os.environ or stream and stream.isatty()
        plain: dict[str, Any] = {
            "force_jupyter": False,
            "force_terminal": None if is_terminal else False,
        }
        super().__init__(markup=False, emoji=False, highlight=False, **plain | options)

    def render_str(self, text: str, **options: Any) -> Text:
        options.update(markup=False, emoji=False)
        return super().render_str(printable(text), **options)

    def render(self, renderable: Any, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        if isinstance(renderable, Text) and (plain := printable(renderable.plain)) != renderable.plain:
            renderable = renderable.blank_copy(plain)
        return super().render(renderable, options)
