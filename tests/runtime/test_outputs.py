"""Scratch folders, new output folders, and how megarl tells its own files from a user's."""

import errno
import json
import os
import shutil
from pathlib import Path

import pytest

from megarl.config import dump_config, load_config
from megarl.data.loading import LoadedData
from megarl.run.eval_store import check_continues
from megarl.run.resume import check_run_folder, check_unclaimed, recorded_config, run_folder
from megarl.runtime.files import holder, locked, refusal, write_whole
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.storage.outputs import check_new_folder, new_folder, remove_own, scratch
from megarl.runtime.storage.records import config_file, config_name
from megarl.types import UserError


def names(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


def plant(file, text="mine"):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_scratch_folders_are_unique_and_only_those_of_dead_processes_are_swept(tmp_path):
    plant(tmp_path / ".work.megarl-mine/notes")
    with scratch(tmp_path, "work") as first:
        plant(first / "file")
        dead = shutil.copytree(first.parent, tmp_path / f".work.megarl-{'0' * 16}")
        with scratch(tmp_path, "work") as second:
            assert second != first and (first / "file").exists() and not dead.exists()
    assert names(tmp_path) == [".work.megarl-mine", ".work.megarl-mine/notes"]


@pytest.mark.parametrize("out", ["new", "deep/er/new", "empty", "link", "dangling", ".", "link/../disk", "x" * 250])
def test_an_output_folder_is_written_whole_or_not_at_all(tmp_path, monkeypatch, out):
    for name in ("empty", "disk"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("disk")
    (tmp_path / "dangling").symlink_to("elsewhere")
    monkeypatch.chdir(tmp_path / "empty" if out == "." else tmp_path)
    before = names(tmp_path)
    with pytest.raises(KeyboardInterrupt), new_folder(Path(out)) as partial:
        plant(partial / "hf/file")
        raise KeyboardInterrupt
    assert names(tmp_path) == before
    with new_folder(Path(out)) as partial:
        plant(partial / "hf/file")
    assert names(Path(out)) == ["hf", "hf/file"] and (tmp_path / "link").is_symlink()
    with pytest.raises(UserError, match="is not an empty folder"):
        check_new_folder(Path(out))


def test_a_file_that_appears_in_the_output_folder_meanwhile_is_not_replaced(tmp_path):
    with pytest.raises(FileExistsError), new_folder(tmp_path / "out") as partial:
        plant(partial / "file", "ours")
        plant(tmp_path / "out/file")
    assert (tmp_path / "out/file").read_text() == "mine"


def test_only_matching_files_and_the_folders_that_they_leave_empty_are_removed(tmp_path):
    for name in ("a/1.own", "b/1.own", "b/notes", "1.own.bak"):
        plant(tmp_path / name)
    (tmp_path / "empty").mkdir()
    (tmp_path / "2.own").symlink_to("b/notes")
    remove_own(tmp_path, r".*\.own")
    assert names(tmp_path) == ["1.own.bak", "2.own", "b", "b/notes", "empty"]


def test_a_full_disk_is_named_by_the_folder_and_not_by_scratch_files(tmp_path):
    with new_folder(tmp_path / "out") as partial, scratch(partial, "parameters") as inner:
        said = refusal(OSError(errno.ENOSPC, "", str(inner / "7")))
    assert said == f"{tmp_path}: No space left on device; free some space"


def test_a_users_files_named_like_a_lock_or_a_partial_file_stay(tmp_path):
    for name in ("lock", "file.partial"):
        plant(tmp_path / name)
    with locked(tmp_path, "run.dir", "a study"):
        assert holder(tmp_path) is not None
        write_whole(tmp_path / "file", "mine")
    assert {file.read_text() for file in tmp_path.iterdir()} == {"mine"} and len(names(tmp_path)) == 3


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *(("train", name) for name in ("inputs.json", "versions.json", "checkpoints/LATEST", "metrics.jsonl")),
        *(("train", name) for name in ("profile/rank_0.json.gz", "adapter/adapter_model.safetensors", "hf/README.md")),
        *(("eval", name) for name in ("inputs.json", "versions.json", "eval.json", "problems.jsonl")),
        *(("study", name) for name in ("config.yaml", "row.json", "train.log")),
    ],
)
def test_a_folder_in_which_a_users_file_would_be_overwritten_is_refused(tmp_path, command, name):
    config = load_config("quickstart", [f"run.dir={tmp_path}", "learner.lora.rank=2"])
    plant(tmp_path / name, '{"mine": 1}\n')
    with pytest.raises(UserError, match="name another"):
        if command == "train":
            check_run_folder(config, command, resume=True)
        elif command == "eval":
            check_continues(config)
        else:
            check_unclaimed(tmp_path, command)


def test_a_users_config_and_model_are_not_taken_for_a_run_to_resume(tmp_path):
    config = load_config("quickstart", [f"run.dir={tmp_path}"])
    plant(tmp_path / "config.yaml", "# my experiment\n" + dump_config(config))
    plant(tmp_path / "hf/model.safetensors")
    with pytest.raises(UserError, match="no record of writing"):
        check_run_folder(config, "train", resume=True)


def record(folder):
    config = load_config("quickstart", [f"run.dir={folder}"])
    with run_folder(config, "train", resume=False, problems=LoadedData({}, {}, {}, {})):
        write_whole(folder / config_name(folder), dump_config(config))
        write_whole(folder / "versions.json", json.dumps(package_versions()))
    return config


def test_a_users_config_in_the_run_folder_stays_and_means_what_it_says(tmp_path):
    text = "run: {dir: elsewhere}\nmodel: {path: built-in}\ndata: {train: arithmetic}\n"
    plant(tmp_path / "config.yaml", text)
    assert record(tmp_path) == recorded_config(tmp_path)
    assert (tmp_path / "config.yaml").read_text() == text and config_file(tmp_path).name == "config.megarl.yaml"
    assert load_config(tmp_path / "config.yaml").run.dir == "elsewhere"


@pytest.mark.parametrize("move", [os.rename, shutil.copytree])
def test_the_config_of_a_moved_or_copied_folder_continues_there(tmp_path, monkeypatch, move):
    monkeypatch.chdir(tmp_path)
    config = record(Path("old"))
    assert load_config("old/config.yaml") == config and config_name(Path("old")) == "config.yaml"
    move("old", "new")
    assert load_config("new/config.yaml").run.dir == "new"
    assert load_config("new/config.yaml", ["run.dir=third"]).run.dir == "third"
    shutil.copytree("new", "new/history/001")
    assert load_config("new/history/001/config.yaml").run.dir == str(tmp_path / "new")
    assert load_config(shutil.copyfile("new/config.yaml", "config.yaml")).run.dir == "old"  # a template
    monkeypatch.chdir("new")
    assert load_config("config.yaml").run.dir == str(tmp_path / "new")
