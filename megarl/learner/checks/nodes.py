"""Check that all ranks belong to one run. Each node has its own packages, config, model and code; if they
differed, the run would go on with a wrong result."""

import os
import platform
import socket
from collections import Counter
from pathlib import Path

import xxhash

from megarl.config import Config, dump_config
from megarl.config.checkpoint_format import GATHERED, checkpoint_bytes, choose_format
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.mesh import Mesh
from megarl.learner.model import check_precision
from megarl.models.family import architecture, read_hf_config
from megarl.run.fingerprints import inputs
from megarl.runtime.cgroups import memory_limit
from megarl.runtime.distributed.rendezvous import connection_limit, reach_ray_engines
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.storage.holders import device_of
from megarl.types import UserError

FIXES = {
    "the config": "start every node with the same file and arguments",
    "a file": "give every node the same files",
}


def join_run(given: Config, resolved: Config | None) -> tuple[Config, Mesh, CheckpointStore]:
    """Check that all ranks were `given` one run; return rank 0's `resolved` config, their mesh and the checkpoints.

    Collective. Other ranks pass None for `resolved`.
    """
    check_precision(given.model.precision)
    if given.rollout.placement == "ray":
        reach_ray_engines()
    os.environ.update(connection_limit(given.rollout.sync_seconds))
    mesh = Mesh(given.learner, Path(given.run.dir))
    check_ranks(given, mesh)
    config = _with_own_folders(mesh.broadcast(resolved), given)
    return config, mesh, _checkpoint_store(config, mesh)


def _with_own_folders(resolved: Config, given: Config) -> Config:
    """Return rank 0's config with this node's folders of the models: each node may have its own cache of the hub."""
    return resolved.model_copy(update={"model": given.model}).with_settings(rollout={"drafter": given.rollout.drafter})


def _checkpoint_store(config: Config, mesh: Mesh) -> CheckpointStore:
    """Return the run's checkpoints, in a format that fits the nodes' memory. Collective. Raises UserError."""
    hosts, memories = zip(*mesh.gather((socket.gethostname(), memory_limit())), strict=True)
    arch, per_node = architecture(read_hf_config(config.model.path)), max(Counter(hosts).values())
    format = choose_format(config, arch, mesh.world_size, per_node, min(memories))
    is_auto = config.run.checkpoint_format == "auto"
    gathering = checkpoint_bytes(config, arch, GATHERED, mesh.world_size, per_node) if is_auto else 0
    return CheckpointStore(Path(config.run.dir) / "checkpoints", mesh, config.run.keep_checkpoints, format, gathering)


def check_ranks(config: Config, mesh: Mesh) -> None:
    """Raise UserError, on all ranks, if one differs from rank 0, naming the first and what differs. Collective."""
    own = {
        "the config": xxhash.xxh3_64_hexdigest(dump_config(config).encode()),
        "Python": platform.python_version(),
        **package_versions(),
        **_fingerprints(config, mesh),
    }
    (first, expected), *others = mesh.gather((socket.gethostname(), own))
    for rank, (host, found) in enumerate(others, start=1):
        for name in [*expected, *found]:
            if found.get(name) != expected.get(name):
                if fix := FIXES.get("a file" if "/" in name else name):
                    raise UserError(f"rank {rank} on {host}: {name} differs from that on {first}; {fix}")
                raise UserError(
                    f"rank {rank} on {host}: {name} is {found.get(name)}, but {expected.get(name)} on {first}; install "
                    "the same environment on every node"
                )


def _fingerprints(config: Config, mesh: Mesh) -> dict[str, str]:
    """Return the fingerprints of this rank's input files. Collective.

    Of the ranks that see the same folders on one host, only the first reads them; none does if all ranks see the same.
    """
    folders = [
        os.stat(path) for path in (".", config.model.path, config.model.reference) if path and Path(path).exists()
    ]
    views = mesh.gather((socket.gethostname(), *((device_of(folder), folder.st_ino) for folder in folders)))
    if len(set(views)) == 1:
        return {}
    reader = views.index(views[mesh.rank])
    return mesh.gather(inputs(config, Path(config.model.path), {}) if mesh.rank == reader else {})[reader]
