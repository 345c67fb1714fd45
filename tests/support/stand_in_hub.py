"""The part of the Hugging Face Hub's HTTP API that huggingface_hub and datasets download with, on loopback."""

import hashlib
import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

ROUTES = (
    r"/api/(?P<repo>\w+/[^/]+/[^/]+)(/(?P<action>revision|tree|paths-info)/(?P<revision>[^/]+)/?(?P<file>.*))?",
    r"/(?P<repo>(datasets/)?[^/]+/[^/]+)/(?P<action>resolve)/(?P<revision>[^/]+)/(?P<file>.*)",
)


def lines(*rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


class Hub(ThreadingHTTPServer):
    """`requests` has the method and path of each. `refusal`: (part of a path, status, headers) to answer with.

    A repository is private if its name says so.
    """

    def __init__(self, home, monkeypatch):
        super().__init__(("127.0.0.1", 0), Handler)
        self.home, self._monkeypatch = home, monkeypatch
        self.repos, self.requests, self.refusal, self._pushed = {}, [], None, 0

    def push(self, repo, files, *names):
        """Commit a folder, or {name: text}, to models/ORG/NAME or datasets/ORG/NAME; the names or main lead to it."""
        if isinstance(files, Path):
            files = {file.name: file.read_bytes() for file in files.iterdir()}
        files = {"README.md": "---\nlicense: mit\n---\n", **files}
        self._pushed += 1
        commit = hashlib.sha1(b"%d" % self._pushed).hexdigest()
        content = {name: text if isinstance(text, bytes) else text.encode() for name, text in files.items()}
        self.repos.setdefault(repo, {}).update(dict.fromkeys([commit, *(names or ["main"])], (commit, content)))
        return commit

    def offline(self, is_offline=True):
        self._monkeypatch.setenv("HF_HUB_OFFLINE", str(int(is_offline)))
        for module in ("huggingface_hub.constants", "datasets.config"):
            self._monkeypatch.setattr(f"{module}.HF_HUB_OFFLINE", is_offline)


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        path, asked = urlsplit(self.path).path, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(f"{self.command} {unquote(path)}")
        status, headers, body = self.answer(path, parse_qs(asked.decode()).get("paths", []))
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        if part := status == 200 and re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            status, body = 206, body[int(part[1]) : int(part[2] or len(body)) + 1]
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body * (self.command != "HEAD"))

    do_HEAD = do_POST = do_GET

    def answer(self, path, paths):
        if (refusal := self.server.refusal) and refusal[0] in path:
            return *refusal[1:], b""
        found = next(filter(None, (re.fullmatch(route, path) for route in ROUTES)), None)
        repo = found and (self.server.repos.get(found["repo"]) or self.server.repos.get(f"models/{found['repo']}"))
        if not repo:
            return 404, {"X-Error-Code": "RepoNotFound"}, b""
        if (revision := unquote(found["revision"] or "main")) not in repo:
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        (commit, files), file = repo[revision], unquote(found["file"] or "")
        entries = [
            {"type": "file", "path": name, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
            for name, content in files.items()
        ]
        folders = sorted({name.rpartition("/")[0] for name in files} - {""})
        entries += [{"type": "directory", "path": name, "oid": commit} for name in folders]
        if found["action"] in (None, "revision"):
            return (
                200,
                {},
                {"id": found["repo"].partition("/")[2], "sha": commit, "private": "private" in found["repo"]},
            )
        if found["action"] == "paths-info":
            return 200, {}, [entry for entry in entries if entry["path"] in paths]
        if found["action"] == "tree" and (not file or file in folders):
            below = [entry for entry in entries if entry["path"].startswith(file and f"{file}/")]
            is_recursive = "recursive=true" in self.path.lower()
            return 200, {}, [entry for entry in below if is_recursive or entry["path"].rpartition("/")[0] == file]
        if found["action"] == "resolve" and file in files:
            return 200, {"X-Repo-Commit": commit, "ETag": hashlib.sha1(files[file]).hexdigest()}, files[file]
        return 404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit}, b""


@contextmanager
def serving(home, monkeypatch):
    import datasets
    from huggingface_hub import HfFileSystem, constants, hf_api

    with Hub(home, monkeypatch) as hub:
        url = f"http://127.0.0.1:{hub.server_port}"
        variables = {"HF_ENDPOINT": url, "HF_HOME": home, "no_proxy": "127.0.0.1", "HF_UPDATE_DOWNLOAD_COUNTS": 0}
        variables |= {"HF_HUB_CACHE": home / "hub", "HF_DATASETS_CACHE": home / "datasets"}
        switches = ("HF_HUB_DISABLE_XET", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_IMPLICIT_TOKEN")
        for name, value in (variables | dict.fromkeys(switches, 1)).items():
            monkeypatch.setenv(name, str(value))
        settings = {
            constants: {
                "ENDPOINT": url,
                "HUGGINGFACE_CO_URL_TEMPLATE": url + "/{repo_id}/resolve/{revision}/{filename}",
                "HF_HUB_CACHE": str(home / "hub"),
                **dict.fromkeys(switches, True),
            },
            hf_api.api: {"endpoint": url},
            datasets.config: {
                "HF_ENDPOINT": url,
                "HUB_DATASETS_URL": url + "/datasets/{repo_id}/resolve/{revision}/{path}",
                "HF_DATASETS_CACHE": home / "datasets",
                "DOWNLOADED_DATASETS_PATH": home / "datasets/downloads",
                "HF_UPDATE_DOWNLOAD_COUNTS": False,
                "USE_PARQUET_EXPORT": False,  # which is on another host
            },
        }
        for module, values in settings.items():
            for name, value in values.items():
                monkeypatch.setattr(module, name, value)
        hub.offline(False)
        HfFileSystem.clear_instance_cache()
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()
