"""run.mirror, on a file:// URL and with checkpoints of a few bytes.

tests/e2e/test_mirrored_runs.py has real runs and S3.
"""

import itertools
import json
import re
import shutil
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileSystem
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from torch.utils.tensorboard import SummaryWriter

from megarl.cli import main
from megarl.config import load_config
from megarl.learner.checkpoints.integrity import record
from megarl.run.metrics_file import read_metrics
from megarl.run.mirror import upload
from megarl.run.mirror.bucket import Bucket
from megarl.run.mirror.fetch import check_mirror, fetch_run
from megarl.run.mirror.upload import Mirror
from megarl.run.privacy import config_record
from megarl.run.resume import set_aside
from megarl.run.retention import keep_for_good, spared_steps
from megarl.runtime.messages.log import forget_messages, is_alarm
from megarl.study.config import load_study
from megarl.types import ServiceDown, UserError

KEY = "sk-Zq81mmXw0PbT4c7LrrK2"


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def files_of(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def steps_in(folder: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("step_")) for path in folder.glob("checkpoints/step_*"))


class Machine:
    """A run folder beside the test's bucket."""

    def __init__(self, tmp_path: Path, name: str, *settings: str) -> None:
        self.folder, self.bucket, self.said = tmp_path / name, tmp_path / "bucket", []
        self.config = load_config(
            "quickstart", [f"run.dir={self.folder}", f"run.mirror=file://{self.bucket}", *settings]
        )

    def save(self, step: int, score: float = 0.0) -> None:
        checkpoint = self.folder / f"checkpoints/step_{step:06d}"
        if not (self.folder / "config.yaml").exists():
            write(self.folder, {"config.yaml": config_record(self.config), "inputs.json": '{"command": "train"}'})
        with (self.folder / "metrics.jsonl").open("a") as file:
            file.write(json.dumps({"step": step, "eval/score": score or step / 1000}) + "\n")
        write(self.folder, {f"samples/step_{step:06d}.jsonl": "{}\n"})
        shards = {"__0_0.distcp": f"{self.folder.name} {step}", ".metadata": "index", "metadata.json": "{}"}
        write(checkpoint, shards | {"state.json": json.dumps({"step": step})})
        record(checkpoint, {})
        write(self.folder, {"checkpoints/LATEST": checkpoint.name + "\n"})

    def mirror(self, start: int) -> closing[Mirror]:
        return closing(Mirror(self.config, start, self.said.append))

    def train(self, start: int, steps: dict[int, float] | list[int], exports: bool = False) -> None:
        with self.mirror(start) as mirror:
            for step in steps:
                self.save(step, steps[step] if isinstance(steps, dict) else 0.0)
            if exports:
                write(self.folder, {"hf/model.safetensors": f"of step {step}", "hf/config.json": "{}"})
            mirror.finish(step if exports else 0, insists=True)

    def fetch(self) -> bool:
        forget_messages()  # as for a new command
        return fetch_run(self.config, resume=True)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(upload, "RETRY_SECONDS", 0.2)
    monkeypatch.setattr(upload, "POLL_SECONDS", 0.01)


def test_a_new_machine_gets_the_records_and_the_latest_and_best_checkpoints_and_deletes_none_that_are_kept(tmp_path):
    settings = "run.keep_every=2", "run.keep_checkpoints=1", "run.keep_samples=2"
    first, second = Machine(tmp_path, "first", *settings), Machine(tmp_path, "second", *settings)
    first.train(0, {1: 0.1, 2: 0.1, 3: 0.9, 4: 0.1, 5: 0.1})
    assert steps_in(first.bucket) == [2, 3, 4, 5]
    assert second.fetch() and not second.fetch()
    assert steps_in(second.folder) == [3, 5]
    for name, content in files_of(second.folder).items():
        assert name in ("lock", "mirror.json") or content == (first.folder / name).read_bytes()
    second.train(5, [6, 7])
    assert steps_in(first.bucket) == [2, 3, 4, 6, 7]
    assert sorted(path.stem for path in first.bucket.glob("samples/*")) == ["step_000006", "step_000007"]


def test_after_every_single_write_a_new_machine_can_resume(tmp_path, monkeypatch):
    first, create, remove = Machine(tmp_path, "first", "run.keep_checkpoints=1"), Bucket._create, Bucket.remove
    first.train(0, [1])
    lock, snapshots = threading.Lock(), []

    def with_snapshot(change):
        def changed(*arguments):
            with lock:
                change(*arguments)
                snapshots.append(tmp_path / str(len(snapshots)))
                shutil.copytree(first.bucket, snapshots[-1] / "bucket")

        return changed

    with monkeypatch.context() as patch:
        patch.setattr(Bucket, "_create", with_snapshot(create))
        patch.setattr(Bucket, "remove", with_snapshot(remove))
        first.train(1, [2])
    resumed = []
    for snapshot in snapshots:
        machine = Machine(snapshot, "new")
        assert machine.fetch()
        latest = (machine.folder / "checkpoints/LATEST").read_text()
        assert latest == (machine.bucket / "checkpoints/LATEST").read_text()
        resumed.append(int(latest.removeprefix("step_")))
        assert f'"step": {resumed[-1]}' in (machine.folder / "metrics.jsonl").read_text()
    assert resumed == sorted(resumed) and {*resumed} == {1, 2} and steps_in(first.bucket) == [2]


@pytest.mark.full
@pytest.mark.parametrize("share", [0, 0.9])
def test_after_any_upload_that_is_cut_off_the_run_ends_as_an_undisturbed_one(share, tmp_path, monkeypatch):
    """The object keeps a `share` of its bytes. tests/e2e/test_cut_uploads.py does this to a real run and server."""
    scores, create = {1: 0.1, 2: 0.9, 3: 0.2}, Bucket._create

    def train(machine):
        start = max(steps_in(machine.folder), default=0)
        set_aside(machine.folder, start)
        for step in range(start + 1, 4):
            machine.train(step - 1, {step: scores[step]})

    def cutting(bucket, name, write):
        if (number := next(writes)) > cut:
            raise UserError("the machine is lost")
        create(bucket, name, write)
        if number == cut and write.__qualname__.startswith(("Bucket.write", "Bucket.put")):  # a copy has no body
            content = (first.bucket / name).read_bytes()
            (first.bucket / name).write_bytes(content[: int(share * len(content))])
        if number == cut:
            raise UserError("the machine is lost")

    monkeypatch.setattr(upload, "RETRY_SECONDS", 0.0)
    for cut in itertools.count():
        first, second = (Machine(tmp_path / str(cut), name, "run.keep_checkpoints=1") for name in ("first", "second"))
        writes = itertools.count()
        with monkeypatch.context() as patch, suppress(ServiceDown):
            patch.setattr(Bucket, "_create", cutting)
            train(first)
            break
        second.fetch()
        train(second)
        third = Machine(tmp_path / str(cut), "third")
        assert third.fetch() and steps_in(third.folder) == steps_in(first.bucket) == [2, 3], cut
        assert [row["eval/score"] for row in read_metrics(third.folder)] == [*scores.values()], cut
    assert cut > 30


@pytest.mark.parametrize("name", ["metrics.jsonl", "config.yaml", "inputs.json", "mirror.json", "checkpoints/LATEST"])
@pytest.mark.parametrize("text", ["", "step_00000", None])
def test_a_damaged_record_is_taken_from_its_verified_copy_and_repaired(name, text, tmp_path, capsys):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    first.train(0, [1])  # a record that only the last index has might be missing because its upload was cut off
    first.train(1, [2])
    file, content = first.bucket / name, (first.bucket / name).read_bytes()
    file.unlink() if text is None else file.write_text(text)
    assert second.fetch() and steps_in(second.folder) == [2]
    if name not in ("mirror.json", "checkpoints/LATEST"):
        assert f"{name} is damaged" in capsys.readouterr().err and (second.folder / name).read_bytes() == content
    second.train(2, [])
    assert file.read_bytes() == content or name == "mirror.json"


def test_a_lost_config_is_refused_and_lost_metrics_cost_no_checkpoint(tmp_path, capsys):
    first, second = Machine(tmp_path, "first", "run.keep_checkpoints=1"), Machine(tmp_path, "second")
    first.train(0, {1: 0.9, 2: 0.1, 3: 0.1})
    for file in first.bucket.rglob("*"):
        if file.is_file() and file.read_text().startswith(("run:", '{"step": 1, "eval')):
            file.write_text("")
    with pytest.raises(UserError, match="has no intact config.yaml; restore it, or delete records/"):
        second.fetch()
    shutil.copy(first.folder / "config.yaml", first.bucket)
    assert second.fetch() and "it lacks step 3" in capsys.readouterr().err
    second.train(3, [4, 5, 6, 7])
    assert steps_in(first.bucket) == [1, 3, 6, 7]


def test_a_mirror_of_format_6_resumes_even_if_it_has_hidden_its_own_url_and_lost_its_record(tmp_path):
    first, second, third = (Machine(tmp_path, name) for name in ("first", "second", "third"))
    first.train(0, [1, 2])
    shutil.rmtree(first.bucket / "records")
    config = (first.bucket / "config.yaml").read_text()
    write(first.bucket, {"config.yaml": config.replace("/bucket", "/***"), "mirror.json": ""})
    assert second.fetch() and load_config(second.folder / "config.yaml").run.mirror == first.config.run.mirror
    second.train(2, [3])
    assert third.fetch() and len(read_metrics(third.folder)) == 3


def test_what_earlier_settings_have_kept_stays_in_the_mirror_and_the_recorded_best_is_fetched(tmp_path):
    first = Machine(tmp_path, "first")
    first.save(1)
    keep_for_good(first.folder, [1])
    first.train(1, {2: 0.9, 3: 0.1, 4: 0.1, 5: 0.1})
    second = Machine(tmp_path, "second", "run.evaluate_every=0")
    assert second.fetch() and steps_in(second.folder) == [2, 5] and spared_steps(second.config, [1, 4]) == {1}
    assert steps_in(first.bucket) == [1, 2, 4, 5]


def test_a_run_that_is_told_to_stop_waits_for_a_slow_server_but_not_for_a_silent_one(tmp_path, monkeypatch):
    machine, put, released = Machine(tmp_path, "run"), Bucket.put, threading.Event()
    monkeypatch.setattr(upload, "SILENT_SECONDS", 0.1)
    machine.save(1)
    with monkeypatch.context() as patch, machine.mirror(1) as mirror:
        patch.setattr(Bucket, "put", lambda *arguments: released.wait(0.3) or put(*arguments))
        mirror.finish(0, insists=False)
    assert "is up to date" in machine.said[-1]
    monkeypatch.setattr(LocalFileSystem, "info", lambda *_, **__: released.wait())
    with machine.mirror(1) as mirror:
        mirror.finish(0, insists=False)
    released.set()
    assert "is incomplete (TimeoutError: no answer" in machine.said[-1]


def test_a_checkpoint_is_pinned_while_it_is_sent_and_one_that_vanishes_is_never_the_latest(tmp_path, monkeypatch):
    machine, put, pinned = Machine(tmp_path, "run"), Bucket.put, []
    machine.train(0, [1])

    def put_while_deleting(bucket, name, file):
        pinned.append(mirror.pinned)
        shutil.rmtree(machine.folder / "checkpoints/step_000002", ignore_errors=True)
        put(bucket, name, file)

    monkeypatch.setattr(Bucket, "put", put_while_deleting)
    with machine.mirror(1) as mirror:
        machine.save(2)
        mirror.finish(0, insists=True)
    assert 2 in pinned[0] and not mirror.pinned and not any(map(is_alarm, machine.said))
    assert (machine.bucket / "checkpoints/LATEST").read_text() == "step_000001\n"


@pytest.mark.parametrize("name", ["__0_0.distcp", ".metadata", "files.json", "metadata.json"])
@pytest.mark.parametrize("is_missing", [False, True])
def test_a_damaged_checkpoint_is_skipped_and_replaced(name, is_missing, tmp_path):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    first.train(0, [1, 2])
    file = first.bucket / "checkpoints/step_000002" / name
    file.unlink() if is_missing else file.write_text("x" * file.stat().st_size)
    assert second.fetch() and steps_in(second.folder) == [1] and not second.fetch()
    second.train(1, [2])
    assert files_of(file.parent) == files_of(second.folder / "checkpoints/step_000002")


def test_a_run_never_starts_again_because_all_its_checkpoints_are_damaged(tmp_path):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    first.train(0, [1])
    (first.bucket / "checkpoints/step_000001/__0_0.distcp").write_text("x")
    for _ in range(2):
        with pytest.raises(UserError, match="has no intact checkpoint"):
            second.fetch()


def test_a_rollback_is_followed_and_keeps_the_later_checkpoints_and_the_export(tmp_path):
    machine = Machine(tmp_path, "run")
    machine.train(0, [1, 3], exports=True)
    write(machine.folder, {"checkpoints/LATEST": "step_000001\n"})
    assert not machine.fetch()
    set_aside(machine.folder, 1)
    machine.train(1, [2])
    assert steps_in(machine.bucket) == [1, 2] and (machine.bucket / "checkpoints/LATEST").read_text() == "step_000002\n"
    (aside,) = machine.bucket.glob("history/mirror_*")
    assert files_of(aside / "checkpoints") == files_of(machine.folder / "history/001/checkpoints")
    assert (aside / "exports/step_000003/hf/model.safetensors").read_text() == "of step 3"


@pytest.mark.parametrize("place", ["folder", "bucket"])
@pytest.mark.parametrize("machine", ["first", "second"])
def test_a_rollback_works_from_either_place_also_to_a_checkpoint_that_only_the_mirror_has(place, machine, tmp_path):
    Machine(tmp_path, "first", "run.keep_every=1").train(0, [1, 2, 3])
    machine = Machine(tmp_path, machine, "run.keep_every=1")
    machine.fetch()
    write(getattr(machine, place), {"checkpoints/LATEST": "step_000001\n"})
    machine.fetch()
    assert (machine.folder / "checkpoints/LATEST").read_text() == "step_000001\n" and 1 in steps_in(machine.folder)
    set_aside(machine.folder, 1)
    machine.train(1, [2])
    assert steps_in(machine.bucket) == [1, 2] and not machine.fetch()
    assert steps_in(next(machine.bucket.glob("history/mirror_*"))) == [2, 3]


def test_a_folder_follows_a_rollback_of_another_machine_and_refuses_a_mistyped_one(tmp_path):
    first, second = Machine(tmp_path, "first", "run.keep_every=1"), Machine(tmp_path, "second", "run.keep_every=1")
    first.train(0, [1, 3, 4])
    write(first.bucket, {"checkpoints/LATEST": "step_000002\n"})
    with pytest.raises(UserError, match="names no checkpoint of the mirror; write one of step_000001, step_000003"):
        first.fetch()
    second.fetch()
    set_aside(second.folder, 1)
    second.train(1, [3])
    assert first.fetch() and (first.folder / "checkpoints/step_000003/__0_0.distcp").read_text() == "second 3"


def test_a_copy_of_a_folder_does_not_take_the_mirror_over_but_a_moved_folder_keeps_it(tmp_path):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    first.train(0, [1])
    shutil.copytree(first.folder, second.folder)
    with pytest.raises(UserError, match="is a copy of .*first.* use run.mirror=null"):
        second.fetch()
    shutil.rmtree(first.folder)
    assert not second.fetch()


def test_a_folder_that_is_behind_continues_from_the_mirror_and_keeps_its_own_results(tmp_path):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    first.train(0, [1], exports=True)
    second.fetch()
    second.train(1, [2], exports=True)
    assert (first.bucket / "exports/step_000001/hf/model.safetensors").read_text() == "of step 1"
    assert (first.bucket / "hf/model.safetensors").read_text() == "of step 2"
    before = files_of(first.bucket)
    with first.mirror(1) as mirror, pytest.raises(ServiceDown, match="later steps of this one"):
        mirror.finish(0, insists=True)
    assert files_of(first.bucket) == before
    assert first.fetch() and steps_in(first.folder) == [2]
    assert steps_in(next(first.folder.glob("history/outdated_*"))) == [1]


def test_a_folder_that_is_ahead_is_uploaded_and_one_without_its_checkpoints_gets_them_back(tmp_path):
    machine = Machine(tmp_path, "run")
    machine.train(0, [1])
    machine.save(2)
    assert not machine.fetch()
    with machine.mirror(2) as mirror:
        mirror.finish(0, insists=True)
    shutil.rmtree(machine.folder / "checkpoints")
    assert machine.fetch() and steps_in(machine.folder) == [2]


def test_a_job_whose_mirror_another_has_taken_over_writes_no_more_there(tmp_path):
    first, second = Machine(tmp_path, "first"), Machine(tmp_path, "second")
    with first.mirror(0) as mirror:
        first.save(1)
        mirror.finish(0, insists=True)
        second.fetch()
        second.train(1, [2])
        before = files_of(first.bucket)
        first.save(3)
        with pytest.raises(ServiceDown, match="another job has taken it over"):
            mirror.finish(0, insists=True)
    assert files_of(first.bucket) == before


def test_a_mirror_that_holds_another_run_or_other_files_is_refused(tmp_path):
    first, other = Machine(tmp_path, "first"), Machine(tmp_path, "other")
    with pytest.raises(UserError, match="is run.dir itself"):
        check_mirror(Machine(tmp_path, "bucket").config, resume=False)
    write(first.bucket, {"notes.txt": "mine"})
    with pytest.raises(UserError, match="has files but no valid mirror.json"):
        check_mirror(first.config, resume=True)
    shutil.rmtree(first.bucket)
    first.train(0, [1])
    before = files_of(first.bucket)
    with pytest.raises(UserError, match="already holds a run; name another URL, or continue with --resume"):
        check_mirror(other.config, resume=False)
    other.save(5)
    for machine in (other, Machine(tmp_path, "seed", "run.seed=7"), Machine(tmp_path, "stage", "run.init_from=first")):
        with pytest.raises(UserError, match="holds another run"):
            machine.fetch()
    with pytest.raises(ServiceDown, match="holds another run"):  # as after a check that an outage has cut short
        other.train(5, [6])
    assert files_of(first.bucket) == before


def test_an_outage_is_one_alarm_and_a_run_that_it_outlasts_fails(tmp_path, monkeypatch):
    machine = Machine(tmp_path, "run", "run.stall_minutes=0.01")
    machine.train(0, [1])

    def unreachable(*_):
        raise ConnectionError("no route")

    with monkeypatch.context() as patch:
        patch.setattr(Bucket, "sizes", unreachable)
        assert not machine.fetch()
        with pytest.raises(UserError, match="no route.*check the URL"):
            Machine(tmp_path, "new").fetch()
        with pytest.raises(ServiceDown, match="is incomplete .*upload the rest with --resume"):
            machine.train(1, [2], exports=True)
    assert sum(map(is_alarm, machine.said)) == 1
    with machine.mirror(2) as mirror:
        mirror.finish(2, insists=True)
    assert files_of(machine.bucket / "hf") == files_of(machine.folder / "hf")


def test_no_key_and_no_file_of_the_user_reaches_the_mirror(tmp_path, monkeypatch):
    monkeypatch.setenv("SEARCH_API_KEY", KEY)
    machine = Machine(tmp_path, "run")
    machine.save(1)
    (machine.folder / "config.yaml").rename(machine.folder / "config.megarl.yaml")
    names = ["config.yaml", ".env", ".ranks-1", "saved_code/1a2b/reward.py", "logs/reward.log", "exports/.x/y"]
    write(machine.folder, dict.fromkeys(names, "unknown-form-of-key") | {"samples/step_000001.jsonl": f"tool: {KEY}"})
    machine.train(1, [2])
    assert not re.search(f"{KEY}|unknown-form".encode(), b"".join(files_of(machine.bucket).values()))
    assert (machine.bucket / "samples/step_000001.jsonl").read_text() == "tool: ***"
    second = Machine(tmp_path, "second")
    write(second.folder, {"config.yaml": "# mine"})
    second.fetch()
    assert (second.folder / "config.yaml").read_text() == "# mine"
    assert (second.folder / "config.megarl.yaml").read_text() == config_record(machine.config)


@pytest.mark.parametrize("key", [KEY, 'Zq81"mm\\Xw0PbT4', "8123456789012345"])
def test_redaction_leaves_what_a_resume_reads_and_the_format_of_all_else(key, tmp_path, monkeypatch):
    monkeypatch.setenv("STORE_ACCESS_KEY", key)
    machine = Machine(tmp_path, "run", f"run.wandb_project={key}")
    machine.save(1, score=0.8123456789012345)
    sample = {"prompt_id": f"{key}:1", "reward": 0.8123456789012345, "turns": [{"said": f"it is {key}"}]}
    texts = dict.fromkeys(["samples/eval_000001.jsonl", "samples/step_000001.jsonl"], json.dumps(sample) + "\n")
    write(machine.folder, texts | {"history/001/config.yaml": config_record(machine.config), "logs/megarl.log": key})
    with SummaryWriter(machine.folder / "tensorboard") as board:
        board.add_text("responses/1", f"it is {key}", 1)
    machine.train(1, [])
    for name in ("config.yaml", "metrics.jsonl"):
        assert (machine.bucket / name).read_bytes() == (machine.folder / name).read_bytes()
    for name in texts:
        assert json.loads((machine.bucket / name).read_text()) == sample | {"turns": [{"said": "it is ***"}]}
    assert load_config(machine.bucket / "history/001/config.yaml").run.wandb_project == "***"
    assert (machine.bucket / "logs/megarl.log").read_text() == "***"
    *_, event = LegacyEventFileLoader(str(next(machine.bucket.glob("tensorboard/*")))).Load()
    assert event.summary.value[0].tensor.string_val == [b"it is " + b"*" * len(key)]


@pytest.mark.parametrize("key", ["run.mirror", "data.train", "data.eval", "data.validation"])
@pytest.mark.parametrize("url", ["s3://me:{}@team/x", "s3://me:1/{}@team/x", "gs://{}@team/x", "s3://team/x?sig={}"])
def test_a_url_with_credentials_is_refused_without_showing_them(key, url):
    with pytest.raises(UserError, match=f"{key} has credentials or a query") as refusal:
        load_config("quickstart", [f"{key}={url.format('hunter2')}"])
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("key", ["run.dir", "run.init_from", "model.path", "model.reference", "data.image_cache"])
@pytest.mark.parametrize("url", ["s3://team/x", str(Path("s3://team/x"))])
def test_any_other_path_of_a_config_refuses_a_url(key, url):
    with pytest.raises(UserError, match=f"{key}='{url}': expected a local path"):
        load_config("quickstart", [f"{key}={url}"])


@pytest.mark.parametrize(
    "command",
    [
        "status URL",
        "report . --out URL",
        "replay URL",
        "convert to-hf . URL",
        "prepare-data arithmetic --out URL",
        "prove-resume quickstart --out URL",
        "init built-in rows.jsonl --out URL",
        "study study_minimal study.dir=URL",
        "eval quickstart run.dir=URL",
    ],
)
def test_every_command_refuses_a_url_for_a_path(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(command.replace("URL", "s3://team/x").split())
    assert ended.value.code and "expected a local path" in capsys.readouterr().err and not [*tmp_path.iterdir()]


def test_each_run_of_a_study_has_its_own_mirror(tmp_path):
    study = load_study("study_minimal", "smoke", [f"study.dir={tmp_path}", "run.mirror=s3://team/study/"])
    for row in study.all_rows:
        assert row.config.run.mirror == f"s3://team/study/{row.folder.relative_to(tmp_path)}"
