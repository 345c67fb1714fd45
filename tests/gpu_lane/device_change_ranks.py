"""Rank program for the emulated GPU: reads FOLDER/cpu/FORMAT, and writes it in the other format, before and after an
update. python -m emulated_gpu --ranks 2 device_change_ranks.py FOLDER CASE ...
"""

import sys
from pathlib import Path

from dealing import learn
from lane_cases import Case
from lane_gradients import make_learner, the_batch

from megarl.config.checkpoint_format import GATHERED, PER_RANK
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.mesh import Mesh


def save(learner, folder, format):
    store = CheckpointStore(folder, learner.mesh, keep=1, format=format)
    store.write(1, learner.stored, learner.config.model.path, {})
    store.commit(wait=True)


def load(learner, folder):
    store = CheckpointStore(folder, learner.mesh, keep=1)
    store.load(store.latest(), learner.stored)


def main():
    folder = Path(sys.argv[1])
    for text in sys.argv[2:]:
        config = Case(text).config(folder)
        mesh = Mesh(config.learner)
        for read, written in ((GATHERED, PER_RANK), (PER_RANK, GATHERED)):
            learner = make_learner(config, mesh)
            load(learner, folder / "cpu" / read)
            save(learner, folder / text / written, written)
            learn(learner, the_batch(learner), 2)
            save(learner, folder / text / f"updated {written}", written)
        learner.export(folder / text / "hf")
        mesh.close(last=False)


if __name__ == "__main__":
    main()
