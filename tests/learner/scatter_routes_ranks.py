"""Rank program: each rank's routes under several layouts, against a token-by-token lookup. Argument: a MoE model."""

import sys

import numpy as np
import torch
from test_rollout_routing_replay import random_groups

from megarl.batch import Credit
from megarl.batches.batching import Rules, make_plan
from megarl.batches.samples import SelectedSamples
from megarl.config import LearnerConfig
from megarl.learner import scatter_routes
from megarl.learner.mesh import Mesh
from megarl.learner.model import build_model, transformer_config
from megarl.learner.modules.routing import mixtures
from megarl.models.family import read_hf_config

scatter_routes._BLOCK_TOKENS = 15
hf_config, groups = read_hf_config(sys.argv[1]), random_groups()
groups[0].samples[1].routes = None  # as of a sample that a hook has added
groups[1].samples[0].routes = groups[1].samples[0].routes.astype(np.uint16) + 300
samples = SelectedSamples(groups, Credit(torch.ones(6, dtype=torch.bool), torch.ones(6)))
for tp, pp in (2, 2), (1, 2), (1, 4), (2, 1):  # at PP=4, rank 0 has only a dense layer
    config = LearnerConfig(tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp)
    mesh = Mesh(config)
    model = build_model(hf_config, transformer_config(hf_config, config, "fp32"), mesh)
    plan, layers = make_plan(samples, Rules(mesh.dp_size, 200)), [layer.layer_number - 1 for layer in mixtures(model)]
    batch, sizes = samples.select(plan.numbers(mesh.dp_rank)).batch(), scatter_routes.RouteSizes.of(samples)
    expected = torch.full((len(batch.tokens), len(layers), 2), -1, dtype=torch.int16)
    for start, number in zip(batch.cu_seqlens.tolist(), plan.numbers(mesh.dp_rank).tolist(), strict=False):
        rows = samples.sample(number).routes
        for token, experts in enumerate([] if rows is None else rows):
            expected[start + token + 1] = torch.from_numpy(experts[layers].astype(np.int16))
    routes = scatter_routes.scatter_routes(mesh, model, plan, sizes, None if mesh.rank else samples, batch)
    assert torch.equal(routes, expected), (tp, pp, mesh.rank)
    mesh.close(last=False)
