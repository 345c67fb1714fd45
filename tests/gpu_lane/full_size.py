"""Run a step of a shipped config at full size on the emulated GPU, shapes only, and count what it takes.

    python tests/gpu_lane/full_size.py "qwen2_5_math_7b" "qwen3_30b_a3b model.precision=fp8 rank=8"

A case is a config's name and overrides. `rank=K` chooses the rank, which runs alone; `layers=N` shortens the model.
`rank=all` runs every rank and checks that their collectives match. Prints one line of JSON a case. Needs
PYTHONPATH=tests:tests/support.
"""

import gc
import json
import multiprocessing
import os
import pickle
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import emulated_gpu
import torch
import torch.distributed as dist
from published_models import MODELS, WITH_IMAGES
from torch.utils._python_dispatch import TorchDispatchMode

from megarl.batch import build_demonstration_batch
from megarl.config import load_config
from megarl.data.chat.image_processor import image_processor
from megarl.data.images import ImageStore
from megarl.models.family import architecture, read_hf_config, rotary
from megarl.planner.gpus import GPUS
from megarl.planner.search import with_planned_sizes
from megarl.planner.sync_time import sync_plan
from megarl.resharding.layouts import learner_shards, model_boxes
from megarl.resharding.steps import steps_of
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.group import RankGroup
from megarl.rollout.weight_sync.inbox import Inbox
from megarl.rollout.weight_sync.sender import Sender
from megarl.runtime.memory import GIB

NODE = 8  # so many ranks run side by side; more are recorded one after the other


@dataclass
class Counts:
    """What one rank has counted. Memory is in GiB, as torch's allocator would report it."""

    peaks: dict[str, float] = field(default_factory=dict)  # by phase
    resting: float = 0.0  # while engines generate
    pinned: float = 0.0  # host memory, meanwhile
    syncs: Counter = field(default_factory=Counter)  # in the forward and backward passes of micro-batches, by call site
    communicators: int = 0  # NCCL groups that were used
    gemm_flop: int = 0  # of the update, attention included
    micro_batches: int = 0  # of the update
    staging: float = 0.0  # what a weight sync adds on the rank's side
    downloaded: int = 0  # bytes that it copies to the host

    @property
    def peak(self):
        return max(self.peaks.values())

    @property
    def own_syncs(self):
        return sum(count for site, count in self.syncs.items() if site.startswith("megarl"))


def install():
    """Install the emulated GPU and import everything, so that forked ranks start at once."""
    emulated_gpu.install(values=False)
    import full_size_stand_ins
    import megatron.core.models.gpt.gpt_layer_specs  # noqa: F401

    full_size_stand_ins.without_weight_files()
    full_size_stand_ins.without_rounding_noise()
    full_size_stand_ins.without_selected_values()
    full_size_stand_ins.with_fused_swiglu()
    full_size_stand_ins.with_fused_rms_norm()
    full_size_stand_ins.with_fused_rope()
    full_size_stand_ins.with_fused_gates()


@contextmanager
def published_config(name, overrides=(), gpu=GPUS["h100"], **changes):
    """Yield a shipped config whose model folder holds only the published model's config.json, with these changes.

    It has the sizes that a run on this kind of GPU would choose, if any.
    """
    with tempfile.TemporaryDirectory() as folder:
        for file, keys in (WITH_IMAGES.get(name) or {"config.json": MODELS[name][1] | changes}).items():
            Path(folder, file).write_text(json.dumps(keys))
        rotary(read_hf_config(folder))  # imports the family's part of transformers before ranks are forked
        config = load_config(name, [f"model.path={folder}", *overrides])
        yield with_planned_sizes(config, architecture(read_hf_config(folder)), gpu) if gpu else config


def count_rank(config, rank=0):
    """Return the Counts of one rank."""
    return forked(_alone, config, rank)[0]


def check_collectives(config):
    """Return the number of calls of all ranks, and the first mismatch or deadlock among them, or None."""
    from emulated_gpu.ranks import fork_ranks
    from emulated_gpu.replay import first_fault

    ranks = config.learner.world_size
    if ranks > NODE:
        traces = [forked(_alone, config, rank)[1] for rank in range(ranks)]
    else:
        with tempfile.TemporaryDirectory() as folder:
            fork_ranks(_among_the_others, ranks, config, folder)
            traces = [pickle.loads(Path(folder, str(rank)).read_bytes()) for rank in range(ranks)]
    return sum(map(len, traces)), first_fault(traces)


def repeat_h100_run(size, precision):
    """Return the peak GiB of the updates that docs/results/gpu records from an H100, which fused only RoPE."""
    from emulated_gpu.device import native, state
    from gpu.models import SIZES, make_batch, make_config, make_learner, only_update

    shape = MODELS["qwen2_5_math_7b"][1] | SIZES[size]
    unfused = {"megatron": {"bias_activation_fusion": False, "gradient_accumulation_fusion": False}}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(shape))
        learner = make_learner(make_config(Path(folder), precision, 257, 1025, learner=unfused))
    share = only_update(learner, make_batch([1025] * 32, 256, learner.arch.vocab_size))
    state.reset()
    with patch("megarl.learner.learner.is_per_token", lambda recipe: False):  # that run's head was linear_logprob
        learner.update(share, 0)
    return native.peak() / GIB


def forked(function, *args):
    """Return function(*args), computed in a child process: Megatron's process groups can't be made twice."""
    gc.freeze()
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        return child.submit(function, *args).result()


def join_alone(rank, ranks):
    """Make this process the only real one of `ranks`."""
    from emulated_gpu.device import state
    from full_size_stand_ins import without_other_ranks

    state.alone = True
    without_other_ranks()
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(ranks)}
    dist.init_process_group("nccl", store=dist.HashStore(), rank=rank, world_size=ranks)


def _alone(config, rank):
    from emulated_gpu.nccl import trace

    join_alone(rank, config.learner.world_size)
    return _step(config), trace


def _among_the_others(config, folder):
    from emulated_gpu.nccl import trace

    _step(config)
    Path(folder, os.environ["RANK"]).write_bytes(pickle.dumps(trace))
    dist.barrier(device_ids=[0])


def _step(config):
    """Build the learner, score full micro-batches, update once, sync the weights, and rest."""
    from emulated_gpu.device import native, state
    from emulated_gpu.nccl import trace

    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh
    from megarl.learner.scatter import scatter

    counts = Counts()
    _count_syncs_of_micro_batches(counts.syncs)

    @contextmanager
    def phase(name):
        state.reset()
        yield
        counts.peaks[name] = native.peak() / GIB

    with phase("build"):
        learner = Learner(config, config.recipe, read_hf_config(config.model.path), Mesh(config.learner))
    with phase("score"):
        share = learner.updates(learner.annotate(scatter(learner, full_batch(config, learner))))[0]
    with phase("update"):
        learner.update(share, 0)
    counts.gemm_flop, counts.micro_batches = state.flop, len(share.micro_batches)
    with learner.offload.training_state():
        _sync(config, learner, counts)
        with learner.offload.weights.lent():
            counts.resting, counts.pinned = native.allocated() / GIB, native.pinned_peak() / GIB
    counts.communicators = len({call.group for calls in trace for call in calls if call.nccl})
    return counts


def _sync(config, learner, counts):
    """Carry out the rank's part of the config's plan, into an inbox that no worker reads."""
    from emulated_gpu.device import native, state

    mesh, before = learner.mesh, native.allocated()
    steps = steps_of(sync_plan(config, learner.arch, mesh.world_size), [mesh.rank])[mesh.rank]
    state.reset()
    inbox = Inbox(max(step.inbox_size for step in steps), mesh.device, [], pinned=False)
    dtypes = dict.fromkeys(model_boxes(learner.arch), torch.bfloat16)
    sender = Sender(steps, dtypes, mesh.device, RankGroup(mesh.device), inbox)
    with learner.shards() as shards, _Downloads() as downloads:
        assert shards.boxes == learner_shards(learner.arch, config.learner, mesh.world_size)[mesh.rank]
        sender.send(shards, 1, Clock(), lambda: None)
        state.integers = False  # sums over the bits of weights that have no values
        sender.checksums(shards)
        state.integers = True
    counts.staging, counts.downloaded = (native.peak() - before) / GIB, downloads.size


class _Downloads(TorchDispatchMode):
    """Counts the bytes of host tensors that are made from the GPU's."""

    size = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if torch.is_tensor(result) and result.is_cpu and any(torch.is_tensor(arg) and arg.is_cuda for arg in args):
            self.size += result.nbytes
        return result


def _count_syncs_of_micro_batches(syncs):
    from emulated_gpu.device import state
    from megatron.core.pipeline_parallel import schedules

    def counted(step):
        def run(*args, **kwargs):
            before = state.syncs.copy()
            result = step(*args, **kwargs)
            syncs.update(state.syncs - before)
            return result

        return run

    schedules.forward_step, schedules.backward_step = counted(schedules.forward_step), counted(schedules.backward_step)


def full_batch(config, learner, prompt=None, micro_batches=None):
    """Return one mini-batch whose sequences fill every micro-batch; by default, enough of them to fill the pipeline."""
    mesh, tokens, multiple = learner.mesh, config.learner.micro_batch_tokens, learner.token_multiple
    each = -(-tokens // config.max_trained_tokens)
    length = tokens // each // multiple * multiple + 1  # the last token is no input
    prompt = prompt or min(config.data.max_prompt_tokens, length // 2)
    # The peak comes in the first forward pass after a backward pass; virtual stages take multiples of pp_size.
    micro_batches = micro_batches or (mesh.pp_size + 1 if len(learner.policy.chunks) == 1 else 2 * mesh.pp_size)
    count = each * mesh.dp_size * micro_batches
    asked, images = _with_images(config, prompt, count) if config.data.images else ([0] * prompt, None)
    batch = build_demonstration_batch([(asked, [0] * (length - prompt))] * count, images)
    batch.prompt_index = batch.prompt_index * min(config.schedule.minibatch_prompts or count, count) // count
    batch.rollout_logprobs = torch.zeros(len(batch.tokens))
    return batch


def _with_images(config, length, count):
    """Return a prompt that is full of images of the largest size, and such images for so many sequences."""
    import PIL.Image

    PIL.Image.new("RGB", (2048, 2048)).save(file := Path(config.model.path, "picture.png"))
    image = ImageStore(config.data).reference(str(file), Path())
    tokens = [0, *image_processor(config.model.path, config.data.image_processor).tokens(image).tolist()]
    each = (length - 1) // len(tokens)
    return (tokens * each + [0] * length)[:length], [(image,) * each] * count


def run_case(case):
    """Return the result of a case of the command line."""
    name, *words = case.split()
    options = dict(word.split("=", 1) for word in words)
    rank, layers = options.pop("rank", "0"), options.pop("layers", None)
    changes = {"num_hidden_layers": int(layers)} if layers else {}
    with published_config(name, map("=".join, options.items()), **changes) as config:
        if rank == "all":
            calls, fault = check_collectives(config)
            return {"case": case, "calls": calls, "fault": fault}
        counts = count_rank(config, int(rank))
        return {"case": case, "peak": counts.peak} | vars(counts)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    install()
    for given in sys.argv[1:]:
        print(json.dumps(run_case(given)), flush=True)
