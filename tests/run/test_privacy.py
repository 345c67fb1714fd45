"""A run's folder is as private as its inputs, and none of its configs holds a secret."""

import json
import os
import stat
from pathlib import Path

import pytest
from small_runs import write_config
from whole_runs import megarl, train

from megarl.cli import main
from megarl.config import dump_config, parse_config, yaml12
from megarl.data.sources import Rows
from megarl.run.early_checks import check_secrets
from megarl.run.privacy import config_record, keep_private, remove_secrets
from megarl.run.resume import differing
from megarl.runtime.files import write_whole
from megarl.runtime.storage import private_inputs
from megarl.runtime.storage.formats import KEY as FORMAT
from megarl.runtime.storage.outputs import new_folder
from megarl.runtime.storage.private_inputs import PRIVATE_MARK, count_as_input, private_among, tracking_inputs
from megarl.study.config import load_study
from megarl.study.runner import run_study
from megarl.types import UserError

KEY = "made-up-key-12345"
BASE = {"model": {"path": "built-in"}, "data": {"train": "arithmetic"}}


def files_with_key(folder):
    return [file for file in folder.rglob("*") if file.is_file() and KEY.encode() in file.read_bytes()]


@pytest.mark.parametrize(
    ("name", "mode", "expected"),
    [
        ("other.txt", 0o600, 0o755),
        (".", 0o700, 0o755),  # it closes the run's folder too
        ("c.yaml", 0o600, 0o700),
        ("c.yaml", 0o640, 0o750),
        ("data", 0o700, 0o700),
        ("data/a.jsonl", 0o600, 0o700),
        ("tests/b.jsonl", 0o600, 0o700),
        ("model/model.safetensors", 0o600, 0o700),
    ],
)
def test_the_folder_is_closed_to_those_who_cannot_read_an_input(name, mode, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for file in ("other.txt", "c.yaml", "data/a.jsonl", "tests/b.jsonl", "model/model.safetensors", "run/lock"):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).parent.chmod(0o755)
        (tmp_path / file).touch()
        (tmp_path / file).chmod(0o644)
    (tmp_path / name).chmod(mode)
    config = parse_config({"model": {"path": "model"}, "data": {"train": "data/*.jsonl", "eval": "held_out=tests"}})
    keep_private(tmp_path / "run", config, "c.yaml")
    assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == expected


@pytest.mark.parametrize(("mode", "expected"), [(0o644, 0o644), (0o640, 0o640), (0o600, 0o600)])
def test_an_output_is_as_readable_as_the_commands_inputs(mode, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text("".join(f'{{"question": "{n}+1=", "answer": "{n + 1}"}}\n' for n in range(9)))
    Path("rows.jsonl").chmod(mode)
    umask = os.umask(0o022)
    try:
        main(["prepare-data", "*.jsonl", "--out", "out/data.jsonl"])
        main(["init", "built-in", "rows.jsonl", "--out", "out/mine.yaml"])
        write_whole(Path("later.txt"), "of no command")
    finally:
        os.umask(umask)
    assert {stat.S_IMODE(file.stat().st_mode) for file in Path("out").iterdir()} == {expected}
    assert stat.S_IMODE(Path("later.txt").stat().st_mode) == 0o644


@pytest.mark.parametrize("name", ["team/open", "team/private"])
def test_a_private_data_set_of_the_hub_closes_the_folder_also_offline(name, hub, tmp_path):
    hub.push(f"datasets/{name}", {"train.jsonl": '{"question": "1+1=", "answer": "2"}\n'})
    assert len([*Rows("data.train", name)]) == 1
    hub.offline()
    (tmp_path / "run").mkdir()
    (tmp_path / "run").chmod(0o755)
    keep_private(tmp_path / "run", parse_config(BASE | {"data": {"train": name}}))
    assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == (0o700 if "private" in name else 0o755)


@pytest.mark.parametrize("mode", [0o644, 0o600])
def test_an_output_that_is_read_back_before_it_is_published_is_no_private_input(mode, tmp_path):
    (source := tmp_path / "source").touch()
    source.chmod(mode)
    with tracking_inputs(), new_folder(tmp_path / "out") as unfinished:
        (unfinished / "weights").touch()
        (unfinished / "weights").chmod(0o644)
        count_as_input(source, unfinished / "weights")
    assert stat.S_IMODE((tmp_path / "out/weights").stat().st_mode) == mode


@pytest.mark.parametrize("is_private", [False, True])
def test_a_hubs_model_is_as_private_as_its_repository_wherever_its_blobs_lie(is_private, tmp_path):
    repository, blob = tmp_path / "cache/models--team--model", tmp_path / "cache/blobs/ab/abc"
    weights = repository / "snapshots" / ("0" * 40) / "model.safetensors"
    for file in (blob, weights, repository / PRIVATE_MARK):
        file.parent.mkdir(parents=True)
    blob.touch()
    weights.symlink_to(blob)
    (tmp_path / "cache").chmod(0o700)
    if is_private:
        (repository / PRIVATE_MARK).touch(0o600)
    assert bool(private_among([weights])) == bool(private_among([weights.parent])) == is_private


def test_a_public_data_set_stays_public_when_its_files_are_read_from_a_private_cache(hub, tmp_path):
    hub.push("datasets/team/open", {"train.csv": "question,answer\n1+1=,02\n"})
    with tracking_inputs():
        [(_, row)] = Rows("data.train", "team/open", expected=["answer"])
        assert row["answer"] == "02", "as written, so from the file"
        assert not private_inputs._private


@pytest.mark.parametrize(("token", "expected"), [(None, 0o755), (KEY, 0o700)])
def test_a_data_set_at_hf_is_private_if_it_is_read_with_a_token(token, expected, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.get_token", lambda: token)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "run").mkdir()
    (tmp_path / "run").chmod(0o755)
    keep_private(tmp_path / "run", parse_config(BASE | {"data": {"train": "hf://datasets/team/private"}}))
    assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == expected


def test_a_folder_of_all_users_is_refused_for_private_inputs(tmp_path):
    (tmp_path / "c.yaml").touch(0o600)
    tmp_path.chmod(0o1777)
    with pytest.raises(UserError, match="c.yaml is private"):
        keep_private(tmp_path, parse_config(BASE), tmp_path / "c.yaml")
    keep_private(tmp_path / "run", parse_config(BASE), tmp_path / "c.yaml")
    assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == 0o700


@pytest.mark.parametrize(
    "server",
    [
        *({"url": url} for url in (f"https://me:{KEY}@host/mcp", f"https://host/s/{KEY}/mcp", f"http://host?a={KEY}")),
        {"url": "http://host", "headers": {"Authorization": f"Bearer {KEY}", "X-Mine": KEY, "Cookie": "$COOKIE"}},
        {"command": "serve", "args": ["server.py", "--key", KEY], "env": {"TOKEN": KEY}},
    ],
)
def test_one_variable_restores_a_servers_key(server, monkeypatch):
    config = parse_config(BASE | {"environment": {"mcp_servers": {"web": server}}})
    text = config_record(config)
    assert KEY not in text and differing(config, recorded := parse_config(yaml12.load(text)), ()) == []
    with pytest.raises(UserError, match="no environment variable") as refused:
        check_secrets(recorded, "eval")
    monkeypatch.setenv(str(refused.value).split(";")[0].split()[-1], KEY)
    assert parse_config(yaml12.load(text)).environment == config.environment


def test_an_evaluation_needs_no_key_of_a_callback_and_a_rotated_key_of_any_form_is_not_recorded(monkeypatch):
    run = {"callbacks": ["mine:notify"], "callback_arguments": {"openai": f"sk-{KEY}"}}
    text = config_record(parse_config(BASE | {"run": run}))
    check_secrets(parse_config(yaml12.load(text)), "eval")
    monkeypatch.setenv("MEGARL_SECRET_RUN_CALLBACK_ARGUMENTS_OPENAI", "plain_words")
    rotated = parse_config(yaml12.load(text))
    assert rotated.run.callback_arguments == {"openai": "plain_words"} and config_record(rotated) == text


def test_earlier_records_lose_their_secrets_and_a_users_config_stays(tmp_path):
    config = parse_config(BASE | {"run": {"callbacks": ["mine:notify"], "callback_arguments": {"api_key": KEY}}})
    texts = {"history/001": dump_config(config), "evaluations/a": dump_config(config)}
    texts["evaluations/mine"] = f"# mine\n{dump_config(config)}"
    for name, text in texts.items():
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "config.yaml").write_text(text)
    remove_secrets(tmp_path)
    now = [(tmp_path / name / "config.yaml").read_text() for name in texts]
    assert now == [config_record(config), config_record(config), texts["evaluations/mine"]]


def test_an_earlier_releases_default_does_not_name_openais_key():
    judge = {"url": "http://judge/v1", "model": "m", "api_key_variable": "OPENAI_API_KEY"}
    values = BASE | {"reward": {"name": "judge", "judge": judge}}
    assert parse_config(values).reward.judge.api_key_variable == "OPENAI_API_KEY"
    assert parse_config(values | {FORMAT: 5}).reward.judge.api_key_variable is None


@pytest.mark.processes
def test_a_studys_run_gets_its_key_from_the_study_and_records_none(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text("def notify(step, api_key): ...")
    monkeypatch.chdir(tmp_path)
    run = {"steps": 2, "callbacks": ["mine:notify"], "callback_arguments": {"api_key": KEY}}
    values = BASE | {"study": {"dir": "study", "recipes": ["grpo"], "seeds": [0]}, "run": run}
    Path("study.yaml").touch(0o600)
    Path("study.yaml").write_text(json.dumps(values | {"data": {"train": "arithmetic", "eval": "arithmetic"}}))
    script = 'echo "$MEGARL_SECRET_RUN_CALLBACK_ARGUMENTS_API_KEY" >received; exit 1'
    monkeypatch.setattr("megarl.study.runner._check", lambda *_: None)
    monkeypatch.setattr("megarl.study.runner.python_command", lambda *_: ["sh", "-c", script])
    run_study(load_study("study.yaml"), "study.yaml")
    assert Path("received").read_text().strip() == KEY and not files_with_key(Path("study"))
    assert load_study("study.yaml").rows and stat.S_IMODE(Path("study").stat().st_mode) == 0o700


@pytest.mark.processes
@pytest.mark.full
def test_a_run_with_a_key_in_its_record_resumes_without_it_and_then_needs_the_variable(tmp_path):
    (tmp_path / "mine.py").write_text("def notify(step, api_key):\n    print(api_key, file=open('received', 'a'))")
    settings = {"steps": 1, "callbacks": ["mine:notify"], "callback_arguments": {"api_key": KEY}}
    config = write_config(tmp_path, "built-in", 1, run=settings, rollout={"engines": 1, "max_response_tokens": 24})
    train(config, run := tmp_path / "run", folder=tmp_path)
    record, name = run / "config.yaml", "MEGARL_SECRET_RUN_CALLBACK_ARGUMENTS_API_KEY"
    record.write_text(record.read_text().replace(f"${{{name}}}", KEY))
    assert files_with_key(run) == [record]
    train(record, run, "run.steps=2", "--resume", folder=tmp_path)
    assert (run / "history/001/config.yaml").is_file() and not files_with_key(run)
    refused = megarl("train", record, run, "run.steps=3", "--resume", folder=tmp_path)
    assert refused.returncode == 2 and name in refused.stderr
    train(record, run, "run.steps=3", "--resume", folder=tmp_path, variables={name: KEY})
    train(run, run / "evaluations/last", command="eval", folder=tmp_path)
    assert set((tmp_path / "received").read_text().split()) == {KEY} and not files_with_key(run)
