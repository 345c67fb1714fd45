"""Rank program: what check_ranks says where rank 1 has a home of its own. python nodes_ranks.py OUT HOMES"""

import json
import os
import pickle
import sys
from pathlib import Path

import pytest
import torch.distributed as dist
from layout_ranks import Layout, config_for
from stranger import Marker

from megarl.learner.checks import nodes
from megarl.learner.checks.nodes import check_ranks
from megarl.learner.mesh import Mesh
from megarl.runtime.distributed import authentication
from megarl.types import UserError

authentication.SHARED_SECONDS = 1.0


def main() -> None:
    out, homes = map(Path, sys.argv[1:])
    rank, said = int(os.environ["RANK"]), {}
    shared = homes.resolve() / "shared"
    mesh = Mesh(config_for(str(shared / "model"), Layout()).learner)
    inputs, said["hashed for"] = nodes.inputs, []
    nodes.inputs = lambda *arguments: said["hashed for"].append(case) or inputs(*arguments)
    for case in ("alike", "another run folder", "another model", "another config"):
        os.chdir(homes / ("other" if rank and case not in ("alike", "another config") else "shared"))
        config = config_for("model" if case == "another model" else str(shared / "model"), Layout())
        changes = {"dir": "run" if case == "another run folder" else str(shared / "run")}
        if case == "another config":
            changes["seed"] = rank
        config = config.model_copy(update={"run": config.run.model_copy(update=changes)})
        try:
            authentication.authenticate_ranks(mesh.control, Path(config.run.dir))
            check_ranks(config, mesh)
            said[case] = None
        except UserError as error:
            said[case] = str(error)
    marker = homes / "unpickled"
    if rank:  # as a peer without the secret would
        sealing, dist.distributed_c10d._pickler = dist.distributed_c10d._pickler, pickle.Pickler
        dist.send_object_list([Marker(marker)], dst=0)
        dist.distributed_c10d._pickler = sealing
    else:
        with pytest.raises(RuntimeError, match="lacks the job's secret"):
            dist.recv_object_list([None], src=1)
    assert not marker.exists() and not [*homes.rglob(".ranks-*")]
    assert b"invitation" not in dist.distributed_c10d._object_to_tensor("invitation", "cpu", None)[0].numpy().tobytes()
    everyone = mesh.gather(said)
    if rank == 0:
        out.write_text(json.dumps(everyone))
    mesh.close()


if __name__ == "__main__":
    main()
