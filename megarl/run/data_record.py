"""What a run or an evaluation keeps about its data: a prompt of each source, and the rows that it has dropped."""

import json
from pathlib import Path

from megarl.config import Config
from megarl.data.checked import CheckedData
from megarl.data.checks.unusable import FILE as UNUSABLE
from megarl.runtime.files import write_whole
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn
from megarl.runtime.storage.outputs import is_own
from megarl.runtime.storage.records import SIGNATURES

PREVIEWS = "example_prompts.txt"


def record_data(folder: Path, config: Config, data: CheckedData) -> None:
    """Write the two files, each if it has any content. A user's file of such a name stays."""
    rows = ({"split": split, **row._asdict()} for split in data.problems for row in data.unusable(config, split))
    texts = {
        PREVIEWS: "\n".join(f"==> {title} <==\n{preview}\n" for title, preview in data.previews.items()),
        UNUSABLE: "".join(json.dumps(row) + "\n" for row in rows),
    }
    for name, text in texts.items():
        if text and is_own(folder / name, SIGNATURES[name]):
            write_whole(folder / name, text.encode(errors="replace").decode())
        elif text:
            warn(CORRECTED, f"{folder / name} is not megarl's, so it isn't replaced", "run.dir")
