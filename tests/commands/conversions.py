"""Runs many conversions in one process; JOBS.json is {name: [command, source, out, precision, certify]}.

python conversions.py JOBS.json RESULTS.json      {name: what was printed, or "refused: " and why}
"""

import json
import sys
from pathlib import Path

from megarl.config import LearnerConfig
from megarl.learner.conversion.convert import convert
from megarl.learner.mesh import Mesh
from megarl.types import UserError


def main() -> None:
    jobs, results = (Path(argument) for argument in sys.argv[1:])
    mesh = Mesh(LearnerConfig(world_size=1))
    said = {}
    for name, (command, source, out, precision, *certify) in json.loads(jobs.read_text()).items():
        try:
            said[name] = convert(command, Path(source), Path(out), precision, mesh, *certify)
        except UserError as error:
            said[name] = f"refused: {error}"
    mesh.close()
    results.write_text(json.dumps(said))


if __name__ == "__main__":
    main()
