"""The load-balancing loss of Switch Transformers (arXiv 2101.03961, equation 4), of an update that is one micro-batch.

It is the mean over layers. A router's probabilities are its normalised scores, and it counts the likeliest experts,
without selection bias, groups or replayed routes.
"""

import math

import torch
from torch import Tensor

from oracle.drawn import Drawn
from oracle.network import Pass, gap_after
from oracle.report import Unreplayable
from oracle.trace import EXPERTS, Trace


def balance_loss(run: Pass, counted: Tensor, experts_per_token: int, trace: Trace) -> Tensor:
    """`counted`: bool[T], the tokens of the micro-batch."""
    losses = []
    for probabilities in run.routers:
        probabilities = probabilities[counted]
        chosen = probabilities.topk(experts_per_token).indices
        share = chosen.flatten().bincount(minlength=probabilities.size(1)).double() / len(probabilities)
        losses.append(probabilities.size(1) * (share * probabilities.mean(0)).sum())
        if experts_per_token < probabilities.size(1):
            trace.margins[EXPERTS].append(gap_after(probabilities, experts_per_token))
    return torch.stack(losses).mean()


def micro_batch(learner, run: Pass, responses: list[Drawn], rows: list[int]) -> Tensor:
    """bool[T]: the tokens of these rows of the pass. Raises Unreplayable unless they are surely one micro-batch."""
    if any(s.parents for s in responses):
        raise Unreplayable("learner.router_aux_loss counts the tokens that the learner has computed for branches")
    tp, cp = learner.tensor_model_parallel_size, learner.context_parallel_size
    of_experts = learner.expert_model_parallel_size * (learner.expert_tensor_parallel_size or tp)
    ranks = (learner.world_size or 0) // learner.pipeline_model_parallel_size or math.lcm(tp * cp, of_experts)
    multiple = tp * (2 * cp if cp > 1 else 1)
    padded = [math.ceil((len(s.context) - 1) / multiple) * multiple for s in responses]
    tokens = sum(padded) if learner.packing else max(padded) * len(padded)
    if ranks > tp * cp or tokens > (learner.micro_batch_tokens or 16384) // multiple * multiple:
        raise Unreplayable("learner.router_aux_loss is defined per micro-batch, and an update may have several")
    return torch.isin(run.row, torch.tensor(rows))
