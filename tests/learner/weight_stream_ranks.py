"""Rank program: the weight stream under each layout. Arguments: results, [[model, TP, PP, EP], ...]."""

import json
import os
import sys
from pathlib import Path

import torch

from megarl.config import LearnerConfig
from megarl.learner.mesh import Mesh
from megarl.learner.model import build_model, transformer_config
from megarl.learner.weights import WeightStream, load_hf_weights
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles


def main() -> None:
    out, cases = sys.argv[1:]
    results = {}
    for folder, tp, pp, ep in json.loads(cases):
        hf_config = read_hf_config(folder)
        arch, files, family = architecture(hf_config), HuggingFaceFiles(folder), Path(folder).name
        config = LearnerConfig(
            tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp, expert_model_parallel_size=ep
        )
        mesh = Mesh(config)
        model = build_model(hf_config, transformer_config(hf_config, config, "fp32"), mesh)
        load_hf_weights(model, arch, mesh, folder)
        stream = WeightStream(model, arch, mesh)
        on_rank_0 = [(name, torch.equal(tensor, files[name])) for name, tensor in stream.tensors()]
        results[f"{family} {tp} {pp} {ep}"] = mesh.gather([name for name, equal in on_rank_0 if equal])
        mesh.close(last=False)
    if int(os.environ["RANK"]) == 0:
        Path(out).write_text(json.dumps(results))


if __name__ == "__main__":
    main()
