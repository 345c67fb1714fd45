"""Check the policy's whole backward pass by finite differences, and run the checks of layers and of sums.

Each group of parameters is stepped along its computed gradient, in both directions. A right gradient predicts the
change of the loss, so the ratio of the two is 1. That finds a wrong scale anywhere, but only gross errors of direction.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import chain, combinations
from typing import Any, NamedTuple

import numpy as np
import torch
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker
from torch import Tensor

from megarl.algorithms.loss import is_per_token
from megarl.batch import build_demonstration_batch
from megarl.batches.batching import RankMinibatch
from megarl.learner.checks.known_sum_check import known_sum_errors
from megarl.learner.checks.layer_check import Error, embedding_errors, layer_errors
from megarl.learner.checks.parameter_groups import ParameterGroup, dithered, owned_shards, parameter_groups
from megarl.learner.checks.reduction_check import joint_gradient_errors
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import Routes
from megarl.learner.weights import global_name
from megarl.recipes.published import SFT

TOKENS = 256  # of a batch: a prompt and two responses
_LONG_TOKENS = 4096  # of the micro-batch on which a GPU's layers are compared: kernels work in tiles
_FIRST_CHANGE = 0.05  # of the loss, in nats, that the first step is to predict
_SIZE_FACTOR, _MOST_SIZES = 4, 4  # from one step size to the next; the step sizes for one group and batch
_LINEAR_NATS = 0.3  # steps grow until the tokens' log-probs change by this much, and then shrink
_LARGEST_STEP = 0.1  # relative to a group's weights: beyond it, a group with little influence would saturate
_SMALLEST_STEP = 1e-6  # likewise: below it, even stochastic rounding may lose the step along an enormous gradient
_AGREES = 0.25  # the most by which a ratio that passes differs from 1, and its largest uncertainty
_GROSS = 1.6  # a ratio above this, or below its inverse, is a gross error
_AMPLIFIED = 3  # the whole gradient's rounding error may be so many times the largest in a layer that passes
_NO_EFFECT = 1e-4  # nats by which log-probs may change with weights whose gradient is rightly zero


class Ratio(NamedTuple):
    """The measured change of the loss over the predicted one, at one step size."""

    value: float
    uncertainty: float  # from the rounding and the curvature that the tokens' second differences show

    @property
    def agrees(self) -> bool:
        return abs(self.value - 1) <= _AGREES and self.uncertainty <= _AGREES

    def is_gross(self, rounding: float) -> bool:
        """`rounding` is the gradient's relative error that rounding may cause.

        The step follows that error too, which adds its square to the predicted change and nothing to the measured one.
        """
        lowest = 1 / (_GROSS * (1 + rounding**2))
        return not (self.value + self.uncertainty >= lowest and self.value - self.uncertainty <= _GROSS)

    def contradicts(self, other: Ratio) -> bool:
        """A wrong gradient has one ratio at all step sizes. A loss that isn't linear over the steps has not."""
        return abs(self.value - other.value) > self.uncertainty + other.uncertainty + 0.1 * max(1, abs(self.value))


@dataclass
class GradientCheck:
    """The results, the same on all ranks. All are empty if the loss is NaN or Inf."""

    passed: dict[str, float] = field(default_factory=dict)  # the ratio of each group of parameters
    inconclusive: dict[str, float] = field(default_factory=dict)  # likewise
    wrong: list[str] = field(default_factory=list)  # the faults that both texts have shown, the most specific first
    unconfirmed: list[str] = field(default_factory=list)  # the comparisons that only the first text has failed
    closest: dict[str, Error] = field(default_factory=dict)  # of each kind of comparison, the one nearest to its limit


def check_gradient(learner: Learner, texts: Sequence[Sequence[int]]) -> GradientCheck:
    """Check the policy on the first of two `texts` of TOKENS ids, and what doesn't pass on the second too. Collective.

    Weights, optimizer and random state are left as they were; the gradient is cleared.
    """
    check = GradientCheck()
    groups = parameter_groups(learner.policy, learner.mesh)
    ratios: dict[str, list[list[Ratio]]] = {name: [] for name in groups}  # of each text
    missing: list[dict[str, Error]] = []  # likewise
    with trial_learner(learner) as learner, dithered(learner.policy, learner.mesh):
        for text in texts:
            loss = _Loss(learner, text)
            if not loss.is_finite:
                return check
            missing.append(loss.missing_gradient())
            for name, group in [*groups.items()]:
                ratios[name].append(tried := loss.ratios(group))
                if tried and tried[-1].agrees:
                    del groups[name]
            if not groups and not missing[0]:
                break
        _confirm(check, "missing", iter(missing))
        _confirm(check, "reductions", (known_sum_errors(learner) for _ in texts))
        _confirm(check, "embedding", (embedding_errors(learner) for _ in texts))
        of_layers = _confirm(check, "layers", (_layer_errors(learner, text) for text in texts))
        _confirm(check, "sums", (joint_gradient_errors(learner, _of_replica(learner, text)) for text in texts))
    rounding = _AMPLIFIED * max((error.size for error in of_layers.values() if error.passes), default=0.0)
    for name, of_texts in ratios.items():
        gross = [tried for tried in of_texts if _shows_gross_error(tried, rounding)]
        last = of_texts[-1]
        if last and last[-1].agrees and not gross:
            check.passed[name] = last[-1].value
        elif any(of_texts):
            most_precise = min(chain(*gross or of_texts), key=lambda ratio: ratio.uncertainty)
            ratio = most_precise.value if math.isfinite(most_precise.uncertainty) else math.nan
            if len(gross) == len(texts):
                check.wrong.append(f"measured / predicted change of the loss is {ratio:.2f} for {name}")
            else:
                check.inconclusive[name] = ratio
    return check


def _confirm(check: GradientCheck, kind: str, of_texts: Iterator[dict[str, Error]]) -> dict[str, Error]:
    """Record a kind of comparison, and return the first text's. The second text's are made only if one fails."""
    errors = next(of_texts)
    if errors:
        check.closest[kind] = max(errors.values(), key=lambda error: error.size / (error.limit or 1e-9))
    failed = {name: error for name, error in errors.items() if not error.passes}
    second = next(of_texts) if failed else {}
    for name, error in failed.items():
        (check.wrong if name in second and not second[name].passes else check.unconfirmed).append(error.finding)
    return errors


def _shows_gross_error(ratios: list[Ratio], rounding: float) -> bool:
    is_consistent = not any(first.contradicts(second) for first, second in combinations(ratios, 2))
    return is_consistent and sum(ratio.is_gross(rounding) for ratio in ratios) >= 2


@contextmanager
def trial_learner(learner: Learner) -> Iterator[Learner]:
    """Provide the learner with SFT's loss, on the head that its recipe takes. The random state is kept.

    The routers' auxiliary loss is off, since it is in the gradient but not in the loss. So are Qwen4's selection and
    rounding of keys and the infinite slope of its n-grams' gate, which finite differences can't follow.
    """
    learner = copy(learner)
    # The first takes the head with the fused loss, and the second the head that computes the logits twice.
    learner.recipe = SFT if is_per_token(learner.recipe) else SFT.model_copy(update={"ratio": "sequence_token"})
    config, tracker = learner.policy.module.config, get_cuda_rng_tracker()
    during: dict[str, Any] = {"router_aux_loss": 0.0, "moe_aux_loss_coeff": 0.0, "is_smooth": True}
    before, random_states = {name: vars(config)[name] for name in during}, tracker.get_states()
    vars(config).update(during)
    try:
        with torch.random.fork_rng([learner.mesh.device] if learner.mesh.device.type == "cuda" else []):
            yield learner
    finally:
        vars(config).update(before)
        tracker.set_states(random_states)
        learner.policy.zero_grad()


def _layer_errors(learner: Learner, text: Sequence[int]) -> dict[str, Error]:
    """Compare the layers on a long micro-batch, or on a short one on CPUs and where a GPU lacks the room."""
    if learner.mesh.device.type == "cuda":
        tokens = min(_LONG_TOKENS, learner.micro_batch_tokens)
        pairs = _minibatch(learner, np.resize(text, tokens).tolist(), (1, 0.9), longest=tokens // 4)
        joined = replace(pairs, micro_batches=[[0, 1, 2, 3]])
        if tokens > TOKENS and (errors := layer_errors(learner, joined, sum(text))):
            return errors
    return layer_errors(learner, _minibatch(learner, text), sum(text))


def _minibatch(
    learner: Learner, text: Sequence[int], shares_of_length: Sequence[float] = (1,), longest: int = TOKENS // 2
) -> RankMinibatch:
    """Return a micro-batch of a prompt and two responses for each share of the longest length.

    Neighbours have the advantages 1 and -1, in a random order. With equal ones, what all tokens have in common would
    dominate the gradient, and hide one that reaches the wrong tokens.
    """
    longest = min(longest, learner.arch.max_position_embeddings, learner.micro_batch_tokens)
    ids, pairs = np.array(text), []
    for share in shares_of_length:
        length = max(int(share * longest), 2)
        prompt_length = max(length // 8, 1)
        prompt, *responses = np.split(ids[: 2 * length - prompt_length], [prompt_length, length])
        pairs += [(prompt, response) for response in responses]
        ids = np.roll(ids, -length - 1)
    batch = build_demonstration_batch(pairs)
    batch.prompt_index = torch.arange(len(pairs)) // 2
    signs = 2.0 * torch.randint(2, (len(batch.tokens) // 2,), generator=torch.Generator().manual_seed(sum(text))) - 1
    batch.advantages = torch.stack([signs, -signs], dim=1).flatten()
    # Under context parallelism, only unshared sequences reach ring attention, which kernel_check.py doesn't cover.
    shares = learner.share_prompts is True or (bool(learner.share_prompts) and learner.mesh.cp_size == 1)
    weights = torch.full((len(pairs),), 0.5 / learner.mesh.dp_size / float(batch.mask.sum()), dtype=torch.float64)
    return RankMinibatch(batch, [[first, first + 1] for first in range(0, len(pairs), 2)], shares, weights)


def _of_replica(learner: Learner, text: Sequence[int]) -> RankMinibatch:
    """Return two micro-batches whose texts and lengths differ from each other, and from those of nearby replicas."""
    replica = learner.mesh.dp_rank
    shorter = replica % 4 / 16
    return _minibatch(learner, np.roll(text, 37 * replica).tolist(), (0.75 - shorter, 0.5 - shorter))


class _Loss:
    """The mean over a batch's response tokens of -advantage * log-prob. Building it leaves its gradient in the policy.

    The gradient is summed over two copies of the micro-batch on every data-parallel rank. A lost or averaged term then
    changes its scale, which the ratio shows; a term of other tokens would be a missing part.
    """

    def __init__(self, learner: Learner, text: Sequence[int]) -> None:
        self._learner, self._mesh, self._minibatch = learner, learner.mesh, _minibatch(learner, text)
        batch = self._minibatch.batch
        routes = Routes(learner.policy.module, self._mesh, len(batch.tokens)) if learner.arch.experts else None
        twice = replace(self._minibatch, micro_batches=[[0, 1]] * 2)
        self._logprobs = self._of_responses(self._learner.backward(twice, routes)[0])
        self.is_finite = bool(self._logprobs.isfinite().all())
        batch.routes = routes.of_tokens if routes else None  # a change of experts would be a jump of the loss

    def missing_gradient(self) -> dict[str, Error]:
        """Return an error if weights whose gradient is zero on all ranks do affect the log-probs.

        A layer's experts count as one weight. A router that chooses one expert may affect them only by its choice.
        """
        policy, members = self._learner.policy, defaultdict[str, list[Any]](list)
        for name, _, shards in owned_shards(policy, self._mesh):
            if ".router." not in name or policy.module.config.moe_router_topk > 1:
                members[re.sub(r"local_experts\.\d+\.", "", global_name(policy.module, name))] += shards
        is_reached = {name: any(shard.gradient.any() for shard in shards) for name, shards in members.items()}
        of_ranks = [item for of_rank in self._mesh.gather(is_reached) for item in of_rank.items()]
        reached = {name for name, has_gradient in of_ranks if has_gradient}
        names = [name for name in dict(of_ranks) if name not in reached]
        if not names:
            return {}
        noise, shards = self._change(), [shard for name in names for shard in members.get(name, ())]
        group = ParameterGroup(shards, policy, self._mesh)
        with group.restored():
            for shard in shards:
                shard.weight[-shard.first % 3 :: 3] *= 1.5
            group.publish()
            size = float(self._change().norm())
        others = f" and {len(names) - 1} more weights" * (len(names) > 1)
        error = Error(size, _NO_EFFECT + 4 * float(noise.norm()), f"no gradient reaches {names[0]}{others}")
        return {} if error.passes else {"missing": error}

    def _change(self) -> Tensor:
        """Return by how much each response token's loss has risen since the backward pass."""
        return self._logprobs - self._of_responses(self._learner.score(self._minibatch)[0])

    def ratios(self, group: ParameterGroup) -> list[Ratio]:
        """Measure at one step size after another, until a ratio agrees. Return none if the group has no gradient."""
        weight_norm, norm = group.norms()
        if not norm:
            return []
        if not math.isfinite(norm):
            return [Ratio(math.nan, 0.0)] * 2
        largest = _LARGEST_STEP * weight_norm / norm
        ratios, sizes, grows = list[Ratio](), [min(_FIRST_CHANGE / norm**2, largest)], True
        with group.restored():
            may_be_lost = sizes[0] * norm < _SMALLEST_STEP * weight_norm
            while may_be_lost and sizes[0] * _SIZE_FACTOR <= largest and not group.step(sizes[0]):
                sizes[0] *= _SIZE_FACTOR
            while len(ratios) < _MOST_SIZES and not (ratios and ratios[-1].agrees):
                ratio, token_change = self._measure(group, sizes[-1])
                ratios.append(ratio)
                grows = grows and token_change < _LINEAR_NATS and sizes[-1] * _SIZE_FACTOR <= largest
                sizes.append(sizes[-1] * _SIZE_FACTOR if grows else min(sizes) / _SIZE_FACTOR)
        return ratios

    def _measure(self, group: ParameterGroup, size: float) -> tuple[Ratio, float]:
        """Return the ratio by a central difference, and the root mean square of the change of the tokens' log-probs."""
        predicted, changes = 0.0, []
        for sign in (1, -1):
            predicted += sign * group.step(sign * size)
            changes.append(self._change())
        measured, second_difference = float((changes[0] - changes[1]).mean()), changes[0] + changes[1]
        token_change = float(torch.cat(changes).square().mean().sqrt())
        if not (predicted > 0 and math.isfinite(measured)):
            return Ratio(1.0, math.inf), token_change
        error = 2 * second_difference.std() / len(second_difference) ** 0.5 + second_difference.mean().abs() / 4
        return Ratio(measured / predicted, float(error) / predicted), token_change

    def _of_responses(self, logprobs: Tensor) -> Tensor:
        """Return, on all ranks, advantage * log-prob of the response tokens, as the mean of the replicas."""
        batch = self._minibatch.batch
        of_responses = (logprobs * batch.advantages)[batch.mask > 0].double()
        return (
            self._mesh.sum(of_responses if self._mesh.reports else torch.zeros_like(of_responses)) / self._mesh.dp_size
        )
