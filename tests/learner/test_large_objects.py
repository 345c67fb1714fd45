"""A rank's part of a step arrives whole, also where its arrays travel apart from its pickle."""

import os

import numpy as np
import pytest

from megarl.config import LearnerConfig
from megarl.learner.mesh import Mesh


def part_of(replica):
    values = np.arange(2**18, dtype=np.int32) + replica
    return {"large": values.reshape(-1, 8), "small": values[:5], "strided": values[::2], "floats": values / 2}


def check_on_a_rank():
    mesh = Mesh(LearnerConfig(tensor_model_parallel_size=2))
    part = mesh.scatter(map(part_of, range(mesh.dp_size)) if mesh.rank == 0 else None)
    for name, expected in part_of(mesh.dp_rank).items():
        assert (
            part[name].dtype == expected.dtype and np.array_equal(part[name], expected) and part[name].flags.writeable
        )
    os.write(1, f"replica {mesh.dp_rank}\n".encode())
    mesh.close()


@pytest.mark.processes
def test_every_rank_of_a_replica_gets_its_part(run_ranks):
    output = run_ranks(__file__, 4)
    assert (output.count("replica 0"), output.count("replica 1")) == (2, 2)


if __name__ == "__main__":
    check_on_a_rank()
