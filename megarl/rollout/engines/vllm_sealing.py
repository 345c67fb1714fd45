"""The processes of a multi-node engine take objects only from each other, and publish requests only to each other.

Between nodes, vLLM sends pickles through torch's object collectives and through ZeroMQ sockets that anyone may join.
Both get the engine's secret, which reaches each node in an encrypted message, as a variable of its process.
"""

import hashlib
import os
from functools import cache
from typing import Any

import zmq
from zmq.utils import z85

from megarl.rollout.engines.engine import SECRET
from megarl.runtime.distributed.authentication import seal_objects
from megarl.runtime.libraries.patches import expect, patch


@cache
def seal_engine() -> None:
    """Call this in each process of an engine before vLLM connects it to the others. One node needs nothing."""
    if SECRET not in os.environ:
        return
    from vllm.distributed import parallel_state
    from vllm.distributed.device_communicators import shm_broadcast

    secret = bytes.fromhex(os.environ[SECRET])
    seal_objects(secret)
    expect("MessageQueue.create_from_process_group")
    patch(shm_broadcast, "shm_broadcast.Context", context_type(hashlib.sha256(b"sockets" + secret).digest()))
    patch(parallel_state.GroupCoordinator, "GroupCoordinator.recv_object", _refuse_object)


def context_type(key: bytes) -> type[zmq.Context[Any]]:
    """Return a kind of context whose TCP sockets are encrypted by CURVE, with one key pair for both ends.

    A client must know the server's public key, which is never sent. So only the holders of `key` can connect.
    """
    secret_key = z85.encode(key)
    public_key = zmq.curve_public(secret_key)

    class Socket(zmq.Socket[bytes]):
        def bind(self, addr: str) -> Any:
            if addr.startswith("tcp://"):
                self.set(zmq.CURVE_SECRETKEY, secret_key)
                self.set(zmq.CURVE_SERVER, True)
            return super().bind(addr)

        def connect(self, addr: str) -> Any:
            if addr.startswith("tcp://"):
                self.set(zmq.CURVE_SECRETKEY, secret_key)
                self.set(zmq.CURVE_PUBLICKEY, public_key)
                self.set(zmq.CURVE_SERVERKEY, public_key)
            return super().connect(addr)

    class Context(zmq.Context[Socket]):
        def socket(self, socket_type: int, socket_class: Any = Socket, **options: Any) -> Socket:
            return super().socket(socket_type, socket_class, **options)

    return Context


def _refuse_object(*_: object, **__: object) -> None:
    """vLLM would unpickle it by itself. Only pipeline stages send such objects, and megarl's engines have none."""
    raise RuntimeError("a worker of a multi-node engine was to receive an object that isn't sealed")
