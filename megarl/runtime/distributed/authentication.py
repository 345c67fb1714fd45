"""Ranks unpickle only what another rank has sealed with the job's secret.

Anyone who reaches the store can pose as a rank to gloo, or relay between two. So the secret goes through a file that
only its owner can read, and all of torch's object collectives are encrypted with it, those of libraries too.
"""

from __future__ import annotations

import io
import os
import pickle
import secrets
import socket
import stat
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from megarl.runtime.distributed.rendezvous import on_one_node
from megarl.runtime.libraries.patches import patch
from megarl.runtime.storage.shared import CACHE_SECONDS, await_seen
from megarl.types import UserError

SECRET_BYTES, NONCE_BYTES, TAG_BYTES, HOST_BYTES = 32, 12, 16, 256
SHARED_SECONDS = CACHE_SECONDS  # for a file of one node to be seen on another


class SealingPickler:
    """Writes a nonce, the pickle encrypted by AES-GCM, and its tag."""

    def __init__(self, secret: bytes, file: io.BytesIO) -> None:
        nonce = secrets.token_bytes(NONCE_BYTES)
        self._file, self._encryptor = file, Cipher(algorithms.AES(secret), modes.GCM(nonce)).encryptor()
        file.write(nonce)

    def write(self, part: bytes) -> None:
        self._file.write(self._encryptor.update(part))

    def dump(self, value: Any) -> None:
        pickle.dump(value, self, protocol=4)  # 5 would write arrays' own buffers, of any shape
        self._file.write(self._encryptor.finalize() + self._encryptor.tag)


class CheckingUnpickler:
    def __init__(self, secret: bytes, file: io.BytesIO) -> None:
        self._secret, self._sealed = secret, memoryview(file.getvalue())

    def load(self) -> Any:
        nonce, tag = bytes(self._sealed[:NONCE_BYTES]), bytes(self._sealed[-TAG_BYTES:])
        try:
            decryptor = Cipher(algorithms.AES(self._secret), modes.GCM(nonce, tag)).decryptor()
            content = decryptor.update(self._sealed[NONCE_BYTES:-TAG_BYTES])
            decryptor.finalize()
        except (InvalidTag, ValueError):
            raise RuntimeError(
                "a message between ranks lacks the job's secret: it is damaged, or its sender is not of this job"
            ) from None
        return pickle.loads(content)


def authenticate_ranks(group: dist.ProcessGroup, run_folder: Path | None) -> None:
    """Give all ranks a new secret, and seal their objects from now on. Collective. Raises UserError on all ranks.

    A job without a run folder uses the temporary folder or, on several nodes, the working folder.
    """
    folder = run_folder or Path(tempfile.gettempdir() if on_one_node() else ".")
    name = torch.tensor([secrets.randbits(63)], device="cpu")
    dist.broadcast(name, src=0, group=group)
    file = folder / f".ranks-{int(name):x}"
    try:
        if group.rank() == 0:
            folder.mkdir(parents=True, exist_ok=True)
            file.touch(0o600, exist_ok=False)
            file.write_bytes(secrets.token_bytes(SECRET_BYTES))
        dist.barrier(group=group)
        secret = file.read_bytes() if await_seen(file, partial(_is_secret, file), SHARED_SECONDS) else b""
        host = torch.tensor([bool(secret), *socket.gethostname().encode().ljust(HOST_BYTES)], device="cpu")
        hosts = [torch.empty_like(host) for _ in range(group.size())]
        dist.all_gather(hosts, host, group=group)
    finally:
        if group.rank() == 0:
            file.unlink(missing_ok=True)
    for rank, row in enumerate(hosts):
        if not row[0]:
            here, first = (bytes(of[1:].tolist()).decode().strip() for of in (row, hosts[0]))
            raise UserError(
                f"rank {rank} on {here}: {'run.dir' if run_folder else folder.absolute()} differs from that on "
                f"{first}; put it on a file system that all nodes share"
            )
    seal_objects(secret)


def seal_objects(secret: bytes) -> None:
    """Encrypt this process's object collectives with a secret that its peers have too."""
    patch(dist.distributed_c10d, "_pickler", partial(SealingPickler, secret))
    patch(dist.distributed_c10d, "_unpickler", partial(CheckingUnpickler, secret))


def _is_secret(file: Path) -> bool:
    """Anyone can plant a file in a sticky folder such as /tmp. Elsewhere, a mount may show ours as another user's."""
    is_planted = file.parent.stat().st_mode & stat.S_ISVTX and file.lstat().st_uid != os.geteuid()
    return not is_planted and len(file.read_bytes()) == SECRET_BYTES
