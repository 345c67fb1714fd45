"""Log-probs and gradients of one batch, computed alike by the CPU's reference and on the emulated GPU."""

import zlib

import torch
import torch.distributed as dist
from dealing import collected, dealt, only_update
from layout_ranks import make_batch, unsettle

from megarl.learner.learner import Learner
from megarl.learner.modules.routing import Routes
from megarl.learner.optimizer_state import parts_of
from megarl.learner.scatter import scatter
from megarl.learner.weights import WeightStream
from megarl.models.family import read_hf_config


def make_learner(config, mesh):
    """Adapters and the value head start at zero, which would hide the gradients behind them: they get other values."""
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    with torch.no_grad():
        for name, adapter in learner.policy.module.adapters.items():
            weight, rank = adapter.layer[0].weight, adapter.b.size(1)
            if adapter.cuts_outputs:  # sharded as the weight's rows
                adapter.b.copy_(weight[:, :rank])
            else:
                seed = torch.Generator().manual_seed(zlib.crc32(name.encode()))
                adapter.b.copy_(0.08 * torch.randn(adapter.b.shape, generator=seed))
            adapter.b.mul_(0.25)
    if learner.critic:
        unsettle(learner.critic.module, mesh)
    if config.learner.lora or learner.critic:
        for trainable in learner.trainables.values():
            trainable.optimizer.reload_model_params()
            for part in parts_of(trainable.optimizer):  # Megatron forgets the offloaded copies of float32 parameters
                for shard, copy in getattr(part.optimizer, "gpu_params_map_cpu_copy", {}).items():
                    copy.copy_(shard.detach())
    return learner


def the_batch(learner):
    return make_batch(learner.recipe).select(torch.arange(10))


def measure(learner, reference=None):
    """Run the backward passes. With the `reference`'s results, follow its routes, and learn from its annotations."""
    batch, routes = the_batch(learner), None
    deal = learner.annotate(scatter(learner, batch))
    order = deal.plan.numbers(deal.rank).argsort()
    annotations = ("advantages", "values", "returns") if learner.critic else ()
    found = {name: collected(learner, deal, getattr(deal.batch, name)) for name in annotations}
    if learner.arch.experts:
        routes = Routes(learner.policy.module, learner.mesh, len(deal.batch.tokens))
    if reference:  # each gradient then has only the errors of its own pass
        for name in annotations:
            setattr(deal.batch, name, dealt(deal, reference[name], batch.cu_seqlens))
        if routes:
            layers = [sum(routes.config.layers_with_experts[:layer]) for layer in routes.layers]
            deal.batch.routes = dealt(deal, reference["routes"][:, layers], batch.cu_seqlens)
            if deal.batch.old_logprobs is not None:  # scored on other routes, a token's ratio may be clipped
                deal.batch.old_logprobs, _ = learner.score(deal.whole())
    elif routes:
        learner.score(deal.whole(), routes=routes)
        deal.batch.routes = routes.of_tokens
        of_sequences = deal.batch.routes.split(deal.batch.lengths.tolist())
        found["routes"] = torch.cat([of_sequences[i] for i in order])
    share = only_update(learner, deal)
    if learner.critic:
        learner.backward_critic(share)
    found["logprobs"] = collected(learner, deal, learner.backward(share)[0])
    learner.policy.optimizer.prepare_grads()
    found["norm"] = float(learner.policy.optimizer.get_grad_norm())
    found["gradients"] = {
        f"{model} {name}": gradient
        for model, trainable in learner.trainables.items()
        for name, gradient in _gradients(learner, trainable).items()
    }
    return found


def _gradients(learner, trainable):
    """Return the gradients under their Hugging Face names on rank 0; with adapters, those of the merged weights."""
    for chunk in trainable.chunks:  # after the reduce-scatter a rank has only its own shard of the sum
        for buffer in (*chunk.buffers, *chunk.expert_parallel_buffers):
            group = buffer.data_parallel_group
            for bucket in buffer.buckets:
                shard = bucket.grad_data.chunk(group.size())[group.rank()].clone()
                dist.all_gather_into_tensor(bucket.grad_data, shard, group=group)
    adapters = {adapter.layer[0].weight: adapter for adapter in trainable.module.adapters.values()}

    def gradient(param):
        if adapter := adapters.get(param):
            a, b = adapter.a, adapter.b
            return b.main_grad @ a.detach().float() + b.detach().float() @ a.main_grad
        return getattr(param, "main_grad", torch.zeros_like(param, dtype=torch.float32))

    stream = WeightStream(trainable.module, learner.arch, learner.mesh, gradient)
    return {name: tensor.to("cpu", copy=True) for name, tensor in stream.tensors()}
