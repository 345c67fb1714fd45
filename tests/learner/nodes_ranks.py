"""Rank program: what check_ranks says where rank 1 has a home of its own. python nodes_ranks.py OUT HOMES"""

import json
import os
import sys
from pathlib import Path

from layout_ranks import Layout, config_for

from megarl.learner import nodes
from megarl.learner.mesh import Mesh
from megarl.learner.nodes import check_ranks
from megarl.types import UserError

nodes.SHARED_SECONDS = 1.0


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
            check_ranks(config, mesh)
            said[case] = None
        except UserError as error:
            said[case] = str(error)
    everyone = mesh.gather(said)
    if rank == 0:
        out.write_text(json.dumps(everyone))
    mesh.close()


if __name__ == "__main__":
    main()
