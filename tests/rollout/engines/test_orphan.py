"""An engine whose trainer has died during its imports doesn't start."""

import socket
from multiprocessing.connection import Connection

import pytest

from megarl.runtime.processes import start_child


@pytest.mark.full
@pytest.mark.processes
def test_an_engine_ignores_the_messages_of_a_trainer_that_is_gone(tmp_path):
    ours, theirs = socket.socketpair()
    with Connection(ours.detach()) as connection:
        connection.send("a message that it would fail on")
    engine = start_child("megarl.rollout.engines.worker", connected=theirs, log=tmp_path / "log", variables={})
    assert engine.wait(300) == 0, (tmp_path / "log").read_text()
