"""The trial of a chosen micro-batch at full size on the emulated GPU, shapes only, with a capped allocator."""

import tempfile
from dataclasses import replace
from types import SimpleNamespace

import full_size

from megarl.models.family import architecture, read_hf_config
from megarl.planner.gpus import GPUS
from megarl.planner.memory import of_update
from megarl.planner.search import planned_budget
from megarl.planner.sizes import choose_sizes
from megarl.runtime.memory import GIB


def started(name, gpu_name, gib, taken_gib=(0,)):
    """Return the planned micro-batch, and the proven one of each start of one run. A full update follows each trial.

    `taken_gib` is what another program allocates in each start, after the sizes have been chosen.
    """
    gpu = replace(GPUS[gpu_name], gib=gib)
    with full_size.published_config(name, gpu=None) as config, tempfile.TemporaryDirectory() as folder:
        config = config.with_settings(run={"dir": folder})
        starts = [full_size.forked(_start, config, gpu, taken) for taken in taken_gib]
    return starts[0][0], [proven for _, proven in starts]


def _start(config, gpu, taken_gib):
    from emulated_gpu.device import native

    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh
    from megarl.learner.scatter import scatter
    from megarl.loop.sizes import as_recorded, settle_sizes

    hf_config = read_hf_config(config.model.path)
    arch = architecture(hf_config)
    sizes = choose_sizes(config, arch, lambda sized: planned_budget(sized, arch, gpu))
    sized = sizes.applied_to(config)
    of = planned_budget(sized, arch, gpu)
    outside_torch = of_update(sized, of) - of.learner - of.activations
    native.limit(int((gpu.gib - outside_torch - taken_gib) * GIB))
    full_size.join_alone(0, 1)
    if gpu.own_layers:
        config = config.with_settings(learner={"attention_backend": "varlen"})
    learner = Learner(config, config.recipe, hf_config, Mesh(config.learner))
    proven = settle_sizes(config, as_recorded(sizes, config), learner, SimpleNamespace(say=print))
    batch = full_size.full_batch(proven.applied_to(config), learner)
    learner.update(learner.updates(learner.annotate(scatter(learner, batch)))[0], 0)
    return sizes.micro_batch_tokens, proven.micro_batch_tokens
