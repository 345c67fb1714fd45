"""The guard against contacting other machines. Those are named only in made-up audit events, never in a real call."""

import errno
import os
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import network_guard
import pytest
from network_guard import ATTEMPTS, DOWNLOADS, MACHINE

ELSEWHERE = "203.0.113.7"  # reserved for documentation


@pytest.fixture
def attempts(tmp_path, monkeypatch):
    (file := tmp_path / "attempts").touch()
    monkeypatch.setenv(ATTEMPTS, str(file))
    return file.read_text


def connect(host, port=80, kind=socket.SOCK_STREAM, event="socket.connect"):
    with socket.socket(socket.AF_INET, kind) as unused:
        sys.audit(event, unused, (host, port))


def look_up(host):
    sys.audit("socket.getaddrinfo", host, 443, 0, 0, 0)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1", "localhost", "", None])
def test_this_machine_is_allowed(attempts, host):
    look_up(host)
    connect(host)
    assert attempts() == ""


@pytest.mark.parametrize("host", [ELSEWHERE, "169.254.169.254", "2001:db8::1", "10.200.0.1", "example.org"])
@pytest.mark.parametrize("event", ["socket.connect", "socket.sendto", "socket.sendmsg"])
def test_another_machine_is_refused_and_recorded(attempts, host, event):
    with pytest.raises(OSError):
        connect(host, event=event)
    assert attempts().startswith(f"{event} {host}:80 by `python ")


def test_what_sends_nothing_is_refused_without_a_record(attempts):
    for call in (lambda: look_up("nowhere.invalid"), lambda: connect(ELSEWHERE, kind=socket.SOCK_DGRAM)):
        with pytest.raises(OSError):
            call()
    assert attempts() == ""


def test_a_test_host_reaches_the_others_only(attempts, monkeypatch):
    monkeypatch.setenv(MACHINE, "net:[0]")
    connect("10.200.0.1")
    with pytest.raises(OSError):
        connect(ELSEWHERE)


@pytest.mark.parametrize("downloads", [False, True])
def test_the_hub_is_allowed_only_for_downloads(attempts, monkeypatch, downloads):
    if downloads:
        monkeypatch.setenv(DOWNLOADS, "1")
    with nullcontext() if downloads else pytest.raises(socket.gaierror):
        look_up("huggingface.co")
    with pytest.raises(socket.gaierror):
        look_up("nothuggingface.co")


REAL_CALL = """
import network_guard, socket
server = socket.create_server(("127.0.0.1", 0))
server.setblocking(False)
network_guard.is_ours = lambda host: False
network_guard.watch()
for call in (lambda: socket.create_connection(server.getsockname()), server.accept):
    try:
        call()
    except OSError as error:
        print(error.strerror)
"""


@pytest.mark.processes
def test_a_real_connection_is_stopped_before_it_is_made(attempts):
    folder = Path(network_guard.__file__).parent
    done = subprocess.run([sys.executable, "-c", REAL_CALL], cwd=folder, capture_output=True, text=True, timeout=60)
    refused = "Network is unreachable: tests may not contact 127.0.0.1"
    assert done.stdout.splitlines() == [refused, os.strerror(errno.EAGAIN)], done.stderr


TESTS = f"""
import subprocess, sys
def test_its_child_ignores_the_refusal():
    subprocess.run([sys.executable, "-I", "-c", "import sys; sys.audit('socket.gethostbyname', '{ELSEWHERE}')"])
def test_the_next_one():
    pass
"""


@pytest.mark.processes
def test_a_test_fails_for_an_attempt_of_any_of_its_python_processes(tmp_path):
    (tmp_path / "test_two.py").write_text(TESTS)
    given = {"PYTHONPATH": str(Path(network_guard.__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-pnetwork_plugin", "-pno:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | given, capture_output=True, text=True, timeout=300)
    assert "1 failed, 1 passed" in done.stdout and f"socket.gethostbyname {ELSEWHERE} by" in done.stdout, done.stdout
