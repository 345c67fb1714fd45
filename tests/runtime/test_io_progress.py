"""A writer that reports nothing counts as making progress exactly while its file changes."""

import os
import time

from megarl.runtime.storage import io_progress
from megarl.runtime.storage.io_progress import FIRST_BYTES, Pace, writes_are_progress


def test_a_file_that_is_filled_is_progress_and_one_that_stands_still_is_not(tmp_path, monkeypatch):
    beats, looks, footprint = [], [], io_progress.footprint
    monkeypatch.setattr(io_progress, "LOOK_SECONDS", 0.001)
    monkeypatch.setattr(io_progress, "report_progress", lambda: beats.append(1))
    monkeypatch.setattr(io_progress, "footprint", lambda files: looks.append(1) or footprint(files))

    def beats_after_some_looks():
        enough = len(looks) + 3
        while len(looks) < enough:
            time.sleep(0.001)
        return len(beats)

    with (tmp_path / ".hidden").open("wb", buffering=0) as file, writes_are_progress(tmp_path):
        file.truncate(1 << 20)  # as safetensors does
        before = beats_after_some_looks()
        assert beats_after_some_looks() == before
        file.write(os.urandom(1 << 16))
        assert beats_after_some_looks() > before


def test_calls_grow_while_they_are_quick_and_shrink_when_they_are_slow(monkeypatch):
    now, pace, sizes = [0.0], Pace(4 * FIRST_BYTES), []
    monkeypatch.setattr(io_progress, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    for seconds in (0.1, 0.1, 0.1, 5, 60):
        with pace.timed():
            now[0] += seconds
        sizes.append(pace.size // FIRST_BYTES)
    assert sizes == [2, 4, 4, 4, 2]
