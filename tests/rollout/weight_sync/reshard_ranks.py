"""Rank program: syncs a model from several learner layouts into one real engine, after an update in each.

reshard_ranks.py OUT MODEL ROLLOUT LAYOUTS, the last two as JSON. Rank 0 writes OUT/results.json.
"""

import json
import sys
from contextlib import ExitStack, nullcontext
from pathlib import Path

import numpy as np
import pytest
from dealing import learn
from inspecting import ask, inspect_engines
from multimodal import keep_text_weights
from tiny_models import served_in

from megarl.batch import build_demonstration_batch
from megarl.config import parse_config
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import manifest
from megarl.resharding.layouts import engine_shards, learner_shards
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import WeightSync


def absorbed(pool) -> list[int]:
    """Return the addresses of the matrices that vLLM's MLA derives from kv_b_proj, which CUDA graphs capture."""
    return [at for facts in ask(pool, "facts") for name, at in facts["addresses"].items() if ".W_U" in name]


def main(out: Path, model: str, rollout: dict, layouts: list[dict], held: ExitStack) -> None:
    hf_config, pool, results = read_hf_config(model), None, []
    arch, tokens = architecture(hf_config), np.random.default_rng(0).integers(2, 50, (4, 24))
    inspect_engines(pytest.MonkeyPatch())
    for version, layout in enumerate(layouts):
        sections = {
            "model": {"path": model, "precision": served_in(hf_config.model_type)},
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
        }
        sections |= {"learner": layout, "optim": {"lr": 0.01 * (version + 1)}}
        config = parse_config(sections | {"rollout": {"max_response_tokens": 16, "bucket_mib": 1} | rollout})
        mesh = Mesh(config.learner)
        if mesh.rank == 0 and not pool:
            pool = held.enter_context(RolloutPool(config, out, manifest(arch)))
        learner = Learner(config, config.recipe, hf_config, mesh)
        learn(learner, build_demonstration_batch([(row[:8], row[8:]) for row in tokens]))
        learner.export(export := out / str(version) / "hf")
        sync = WeightSync(mesh, manifest(arch), Clock())
        if pool:
            keep_text_weights(export)  # the engine's class has no place for the others
            pool.wait_ready()
            stale = ask(pool, "compare", export) if version else None
            addresses = absorbed(pool)
            pool.sleep()
        with learner.shards() as source, pool.updating(version) if pool else nullcontext() as update:
            sync.run(source, update)
            boxes = mesh.gather(source.boxes)
        if pool:
            predicted = engine_shards(arch, config.rollout.tensor_parallel_size, config.rollout.expert_parallel)
            results.append(
                {
                    "compared": ask(pool, "compare", export),
                    "absorbed in place": absorbed(pool) == addresses,
                    "differed before": not stale or all(different for _, different in stale),
                    "learner as predicted": boxes == learner_shards(arch, config.learner, mesh.world_size),
                    "engine as predicted": [worker.shards for worker in ask(pool, "describe")] == predicted,
                    "untraced": [name for facts in ask(pool, "facts") for name in facts["untraced"]],
                }
            )
        mesh.barrier()
        sync.close()
        mesh.close(last=False)
    if pool:
        (out / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    with ExitStack() as stack:
        main(Path(sys.argv[1]), sys.argv[2], *map(json.loads, sys.argv[3:]), stack)
