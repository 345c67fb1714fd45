"""Prints how far a blockwise FP8 learner's weights are from an engine's: fp8_scales.py MODEL QUANTIZATION..."""

import json
import sys

from dealing import score
from lane_gradients import the_batch
from oracle.fp8 import SCHEMES, rounded

from megarl.config import LearnerConfig, load_config
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.models.family import read_hf_config


def difference(model, quantization, mesh):
    settings = f"model.path={model} model.precision=fp8 learner.fp8_recipe=blockwise learner.world_size=1"
    settings += f" learner.tensor_model_parallel_size=1 rollout.quantization={quantization} recipe.mismatch=token_tis"
    config = load_config("quickstart", settings.split())
    learner = Learner(config, config.recipe, read_hf_config(model), mesh)
    score(learner, the_batch(learner))  # makes the quantizers
    layer = learner.policy.module.layers[0].mlp.linear_fc2
    weight = layer.weight.detach()
    _, quantizer, _ = layer.quantizers["scaling_fwd"]
    served = rounded(weight.float().cpu(), SCHEMES["fp8_per_block"].weights)
    return float((quantizer(weight).dequantize(dtype=served.dtype).cpu() - served).norm() / served.norm())


if __name__ == "__main__":
    mesh = Mesh(LearnerConfig())
    print(json.dumps([difference(sys.argv[1], quantization, mesh) for quantization in sys.argv[2:]]))
