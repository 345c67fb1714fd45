"""Data files at a URL."""

import json

import fsspec
import pytest

from megarl.data.sources import Rows
from megarl.types import UserError


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    fs = fsspec.filesystem("memory")
    for name in ("a", "b"):
        fs.pipe_file(f"/team/set/{name}.jsonl", (json.dumps({"question": name}) + "\n").encode())
    yield fs
    fs.rm("/team", recursive=True)


def read(url, is_begun=False):
    rows = Rows("data.train", url, is_begun=is_begun)
    return {rows.id_of(where): row["question"] for where, row in rows}, rows.fingerprints()


@pytest.mark.parametrize(("name", "questions"), [("set/b.jsonl", "b"), ("set/*.jsonl", "ab"), ("set/", "ab")])
def test_a_url_has_the_same_rows_ids_and_fingerprints_on_every_machine(name, questions, bucket, tmp_path, monkeypatch):
    rows, fingerprints = read(f"memory://team/{name}")
    assert rows == {f"{question}.jsonl:1": question for question in questions} and len(fingerprints) == len(rows)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "another"))
    assert read(f"memory://team/{name}") == (rows, fingerprints)


def test_a_file_is_downloaded_again_only_if_it_has_changed_and_resumes_in_an_outage(bucket, monkeypatch, capsys):
    url = "memory://team/set/a.jsonl"
    before = read(url)
    assert read(url) == before and capsys.readouterr().err.count("downloading") == 1
    bucket.rm("/team/set/a.jsonl")  # an object store replaces the object; this one would keep its time
    bucket.pipe_file("/team/set/a.jsonl", b'{"question": "c"}\n')
    after = read(url)
    assert after[0] == {"a.jsonl:1": "c"} and after[1] != before[1] and after[1].keys() == before[1].keys()

    def unreachable(*_):
        raise ConnectionError("no route")

    with monkeypatch.context() as patch:
        patch.setattr(type(bucket), "info", unreachable)
        assert read(url, is_begun=True) == after and "using the last download" in capsys.readouterr().err
        with pytest.raises(UserError, match="can't be read"):
            read(url)


@pytest.mark.parametrize("url", ["memory://team/set/c.jsonl", "memory://team/set/*.csv", "nothing://team/a.jsonl"])
def test_a_url_without_files_is_refused(url, bucket):
    with pytest.raises(UserError, match="^data.train=.*(FileNotFoundError|Protocol not known)"):
        read(url)
