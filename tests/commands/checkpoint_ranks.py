"""Rank program (4 ranks): loads converted checkpoints under every layout, and saves one as a run does.

    torchrun --nproc-per-node 4 checkpoint_ranks.py OUT RUN_FOLDER HF_FOLDER CHECKPOINT [CHECKPOINT ...]

The last checkpoint is also loaded into a model with a tensor that it lacks.
"""

import copy
import sys
from pathlib import Path
from typing import Any

import torch

from megarl.config import LearnerConfig, parse_config
from megarl.learner.checkpoints.checkpoint import CheckpointStore, model_filler, open_verified
from megarl.learner.checkpoints.saving import METADATA
from megarl.learner.checkpoints.shards import tensors_of
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.model import build_model, transformer_config
from megarl.learner.weights import WeightStream
from megarl.models.family import architecture, read_hf_config
from megarl.recipes.published import SFT
from megarl.types import UserError

LAYOUTS = {"TP=2": (2, 1), "PP=2": (1, 2), "TP=2 PP=2": (2, 2)}


def load(checkpoint: Path, hf_config: Any, config: LearnerConfig, mesh: Mesh) -> dict[str, torch.Tensor]:
    """The Hugging Face tensors that stream out of a model filled from the checkpoint, on rank 0."""
    model = build_model(hf_config, transformer_config(hf_config, config, "fp32"), mesh)
    state = model.sharded_state_dict(metadata=METADATA)
    model_filler(model, mesh, open_verified(checkpoint, mesh))(part.data for part in tensors_of(state))
    return {name: tensor.clone() for name, tensor in WeightStream(model, architecture(hf_config), mesh).tensors()}


def main() -> None:
    out, run_folder, hf_folder, *checkpoints = (Path(argument) for argument in sys.argv[1:])
    results: dict[Any, Any] = {}
    for name, (tp, pp) in LAYOUTS.items():
        config = LearnerConfig(tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp)
        mesh = Mesh(config)
        for checkpoint in checkpoints:
            results[checkpoint.name, name] = load(checkpoint, read_hf_config(checkpoint / "hf"), config, mesh)
        untied = copy.deepcopy(read_hf_config(checkpoints[-1] / "hf"))
        untied.tie_word_embeddings = False  # its output layer is on the last stage only
        try:
            load(checkpoints[-1], untied, config, mesh)
            refusal = "none"
        except UserError as error:
            refusal = str(error)
        results["refusals", name] = mesh.gather(refusal)
        mesh.close(last=False)

    config = parse_config(
        {
            "model": {"path": str(hf_folder)},
            "data": {"train": "arithmetic"},
            "learner": {"tensor_model_parallel_size": 2, "pipeline_model_parallel_size": 2},
        }
    )
    mesh = Mesh(config.learner)
    learner = Learner(config, SFT, read_hf_config(hf_folder), mesh)
    store = CheckpointStore(run_folder / "checkpoints", mesh, keep=2)
    store.write(3, learner.trainables, hf_folder, {})
    store.commit(wait=True)
    if mesh.rank == 0:
        torch.save(results, out)
    mesh.close()


if __name__ == "__main__":
    main()
