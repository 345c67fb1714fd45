"""Text from rows and file names reaches the terminal as it is, with control characters escaped."""

from rich.table import Table
from rich.text import Text

from megarl.runtime.distributed.rank import report_error
from megarl.runtime.messages.console import PlainConsole

ODD, SHOWN = "\x1b[31m14 :smile: [bold]\x9b\u202e", r"\x1b[31m14 :smile: [bold]\x9b\u202e"


def test_a_console_reads_no_markup_in_lines_titles_or_cells(capsys):
    console, table = PlainConsole(width=200), Table(ODD, ODD, title=ODD)
    table.add_row(ODD, Text(ODD))
    console.print(ODD)
    console.print(table)
    out = capsys.readouterr().out
    assert out.count(SHOWN) == 6 and "\x1b" not in out


def test_an_error_is_escaped_and_of_limited_size(capsys):
    report_error(f"{ODD}\n{'x' * 10**6}" + "\nmore" * 1000, f"ValueError: {ODD}\n")
    lines = capsys.readouterr().err.splitlines()
    assert lines[:2] == [f"ValueError: {SHOWN}", f"megarl: error: {SHOWN}"]
    assert len(lines[2]) < 2100 and lines[-1] == "megarl: error: and 962 more"
