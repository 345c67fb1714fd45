"""Rank program: one short run for each config, in shared processes. python round_trip_ranks.py JOBS.json

JOBS.json is [[command, config], ...]. `sft` is the command's own function. `train` is the learner's side of its loop,
with a critic and a moving reference, on a fixed batch: an engine for each run would take many times as long.
"""

import gc
import json
import os
import sys
from contextlib import nullcontext
from functools import partialmethod
from pathlib import Path

import dealing
from fork_ranks import AGAIN
from layout_ranks import make_batch

from megarl.config import Config, parse_config
from megarl.data.prompts import Splits, load_splits
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.nodes import join_run
from megarl.models.family import read_hf_config
from megarl.resume import run_folder
from megarl.sft import sft

BATCH = 6  # runs of one set of ranks: each leaves threads behind
ENDS = [7]  # a further end of turn, as a chat template may have


def train(config: Config, _: Splits) -> None:
    mesh, store, _ = join_run(config, resume=False)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    dealing.learn(learner, make_batch(config.recipe))
    store.write(1, learner.stored, config.model.path, {}, ENDS)
    store.commit(wait=True)
    learner.export(Path(config.run.dir) / "hf", ENDS)
    mesh.close()


def main() -> None:
    Mesh.close = partialmethod(Mesh.close, last=False)
    leads = os.environ["RANK"] == "0"
    jobs = [job for job in json.loads(Path(sys.argv[1]).read_text()) if not Path(job[1]["run"]["dir"], "hf").exists()]
    gc.freeze()  # Megatron collects garbage several times for each checkpoint
    for command, values in jobs[:BATCH]:
        config = parse_config(values)
        problems = load_splits(config.data, command) if leads else {}
        with run_folder(config, command, False, problems) if leads else nullcontext():
            {"train": train, "sft": sft}[command](config, problems)
    sys.exit(AGAIN if jobs[BATCH:] else 0)


if __name__ == "__main__":
    main()
