"""The size of a weight sync's rounds, by where its ranks and workers are."""

import pytest
import torch

from megarl.resharding.boxes import Box
from megarl.resharding.steps import steps_of
from megarl.rollout.weight_sync.topology import Topology
from megarl.rollout.weight_sync.transfer import Place, WorkerLayout

MIB = 2**20


@pytest.mark.parametrize(
    ("rank_gpu", "worker_gpu", "bucket_mib", "inbox_mib"),
    [(None, None, 256, 16), (None, None, 4, 4), ("gpu", "gpu", 256, 256), (None, "gpu", 256, 256)],
)
def test_an_inbox_is_small_unless_a_gpu_takes_part(rank_gpu, worker_gpu, bucket_mib, inbox_mib):
    tensors, dtypes = {"weight": Box(range(1), range(2**18), range(1024))}, {"weight": torch.float32}  # 1 GiB
    worker = WorkerLayout(Place("node", worker_gpu), tensors, dtypes)
    topology = Topology.of([Place("node", rank_gpu)], [tensors], {0: [worker]}, colocated=True)
    steps = steps_of(topology.plan(tensors, dtypes, bucket_mib * MIB), [0])[0]
    assert inbox_mib * MIB / 2 < max(step.inbox_size for step in steps) <= inbox_mib * MIB  # rounds are evened out
