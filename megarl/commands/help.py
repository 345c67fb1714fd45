"""Layout of every --help: paragraphs as wide as the terminal, examples as they are written."""

import argparse


class HelpFormatter(argparse.HelpFormatter):
    def _fill_text(self, text: str, width: int, indent: str) -> str:
        """Wrap a description or an epilog, except for paragraphs with indented lines: these contain commands."""
        paragraphs = text.strip().split("\n\n")
        return "\n\n".join(
            part if "\n  " in part else super(HelpFormatter, self)._fill_text(part, width, indent)
            for part in paragraphs
        )
