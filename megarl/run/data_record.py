"""What a run or an evaluation keeps about its data: a prompt of each source, and the rows that it has dropped."""

import json
from pathlib import Path

from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.data.loading import Splits
from megarl.runtime.files import write_whole
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import printable, warn
from megarl.runtime.storage.outputs import is_own
from megarl.runtime.storage.records import SIGNATURES

PREVIEWS = "example_prompts.txt"


def previews_in(problems: Splits) -> dict[str, str]:
    """Return the preview of each source, by a title with its split."""
    return {
        printable(f"data.{split}: {source}"): preview
        for split, members in problems.items()
        for source, preview in members.previews.items()
    }


def record_data(folder: Path, problems: Splits) -> None:
    """Write the two files, each if it has any content. A user's file of such a name stays."""
    rows = ({"split": split, **row._asdict()} for split, members in problems.items() for row in members.unusable)
    texts = {
        PREVIEWS: "\n".join(f"==> {title} <==\n{preview}\n" for title, preview in previews_in(problems).items()),
        UNUSABLE: "".join(json.dumps(row) + "\n" for row in rows),
    }
    for name, text in texts.items():
        if text and is_own(folder / name, SIGNATURES[name]):
            write_whole(folder / name, text.encode(errors="replace").decode())
        elif text:
            warn(CORRECTED, f"{folder / name} is not megarl's, so it isn't replaced", "run.dir")
