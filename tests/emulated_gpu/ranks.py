"""Ranks of the emulated GPU, forked after the imports, which would cost each of them many seconds."""

import gc
import os
import socket

import torch

from megarl.runtime.distributed.rank import end_with_parent


def fork_ranks(function, ranks, *args):
    """Call function(*args) in as many processes, which have torchrun's variables. Raises if one of them fails."""
    gc.freeze()
    with socket.socket() as held:  # the kernel gives the port to nobody else, and rank 0 can listen on it
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        given = (ranks, held.getsockname()[1], function, args)
        torch.multiprocessing.start_processes(_rank, given, ranks, start_method="fork")


def _rank(rank, ranks, port, function, args):
    end_with_parent()
    place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    os.environ |= {name: str(value) for name, value in place.items()}
    os.environ.setdefault("EMULATED_GPUS", str(ranks))
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    function(*args)
