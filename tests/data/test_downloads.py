"""Data files at a URL."""

import json
import secrets
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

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


@pytest.fixture
def website(tmp_path, monkeypatch):
    """A server whose /rows.jsonl is a signed redirect. Set its `content`, `headers` and `status`."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setitem(fsspec.config.conf, "http", {"retries": 0})
    site = SimpleNamespace(content=b'{"question": "a"}\n', headers={}, status=200)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            is_signed = "?" in self.path
            headers = site.headers if is_signed else {"Location": f"/rows.jsonl?grant=secret{secrets.token_hex(8)}"}
            self.send_response(site.status if is_signed else 302)
            for header in (headers | {"Content-Length": str(len(site.content))}).items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(site.content if self.command == "GET" else b"")

        do_HEAD = do_GET  # noqa: N815

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as site.server:
        threading.Thread(target=site.server.serve_forever, args=(0.02,), daemon=True).start()
        site.url = f"http://127.0.0.1:{site.server.server_port}/rows.jsonl"
        yield site
        site.server.shutdown()


@pytest.mark.parametrize("validator", ["ETag", "Last-Modified", None])
def test_a_file_behind_a_signed_redirect_is_downloaded_once_and_has_one_copy(website, validator, tmp_path, capsys):
    website.headers = {validator: "1"} if validator else {}
    assert read(website.url) == read(website.url) and capsys.readouterr().err.count("downloading") == 1
    website.headers = {validator: "2"} if validator else {}
    website.content = b'{"question": "b"}\n' if validator else b'{"question": "longer"}\n'
    assert read(website.url)[0] == {"rows.jsonl:1": "b" if validator else "longer"}
    assert len([*tmp_path.glob("cache/**/rows.jsonl")]) == 1


@pytest.mark.parametrize(("status", "is_outage"), [(503, True), (429, True), (None, True), (404, False), (403, False)])
def test_a_resume_uses_the_copy_while_the_server_is_down_but_not_if_it_refuses(website, status, is_outage, capsys):
    before, website.status = read(website.url), status
    if status is None:
        website.server.shutdown()
        website.server.server_close()
    with pytest.raises(UserError, match="can't be read") as refusal:
        read(website.url, is_begun=not is_outage)
    assert "secret" not in str(refusal.value)
    assert not is_outage or read(website.url, is_begun=True) == before
