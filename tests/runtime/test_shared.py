"""A node sees what another has written, although its client remembers that it was missing."""

import os

import cached_names
import pytest

from megarl.run.resume import held_by
from megarl.runtime.storage import shared
from megarl.runtime.storage.shared import await_seen, catch_up, listing


@pytest.fixture
def missing(tmp_path, monkeypatch):
    return cached_names.install(tmp_path, monkeypatch.setattr)


def test_a_file_in_a_folder_that_was_missing_is_seen_without_a_wait(tmp_path, missing):
    file = tmp_path / "runs/mine/marker"
    assert not file.exists()
    os.mkdir(tmp_path / "runs"), os.mkdir(file.parent), os.mknod(file)
    assert not file.exists()
    assert await_seen(file, file.exists, seconds=0)
    assert not await_seen(file, file.is_dir, seconds=0)


def test_a_client_that_only_forgets_with_time_is_waited_for(tmp_path, monkeypatch):
    (file := tmp_path / "shard").write_text("whole")
    seen, sizes = listing(tmp_path), iter(["w", "wh", "whole"])
    file.write_text("")  # a stale size
    monkeypatch.setattr(shared.time, "sleep", lambda _: file.write_text(next(sizes)))
    catch_up(seen)
    assert file.read_text() == "whole"


def test_a_run_that_another_node_has_begun_is_not_taken_for_an_empty_folder(tmp_path, missing):
    (checkpoint := tmp_path / "run/checkpoints/step_000001").mkdir(parents=True)
    (checkpoint / "metadata.json").touch()
    missing |= {tmp_path / "run", checkpoint.parent}
    assert held_by(tmp_path / "run") == "train"
