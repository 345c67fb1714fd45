"""The other records of a run's folder and of its mirror.

A run from before logs/attempts/ has no attempts, so restarts and goodput leave out its steps and its time.
"""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any

ORDER = "order_from_step"  # in a stage's origin.json


def migrate_origin(origin: dict[str, Any]) -> dict[str, Any]:
    """Return a stage's origin.json. Before stages could begin a data order of their own, each counted from step 0."""
    return origin | {ORDER: origin.get(ORDER, 0)}  # in this order: its first key shows that the file is megarl's


def exports_without_checkpoints(folder: Path) -> bool:
    """Return whether only its metrics tell the step of the run's export: sft of format 1 wrote no checkpoints."""
    return (folder / "hf").is_dir() and not (folder / "checkpoints").exists()


def earlier_tracker_id(folder: Path, tracker: str) -> str | None:
    """Return the id at wandb or mlflow that a run had before format 7: a hash of a token and of its folder's path."""
    if not (token := folder / f"{tracker}_id").is_file():
        return None
    digest = hashlib.blake2b(json.dumps([token.read_text(), str(folder)]).encode(), digest_size=8).digest()
    return f"{int.from_bytes(digest, 'big') >> 1:x}"


def migrate_mirrored_config(file: Path, url: str) -> None:
    """Repair a config just downloaded from a mirror of format 6, which hid a key's text even in its own URL."""
    text = file.read_text(encoding="utf-8", errors="replace")
    repaired = re.sub(r"(?m)^  mirror: .*\*\*\*.*$", lambda _: f"  mirror: {json.dumps(url)}", text)
    if repaired != text:
        file.write_text(repaired, encoding="utf-8")
