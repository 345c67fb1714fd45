"""What a pass computes from a micro-batch: the per-token outputs of the policy's and the critic's head, and losses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from megarl.algorithms.custom import response_places
from megarl.algorithms.distillation import top_k_kl, within_grammar
from megarl.algorithms.gae import value_loss
from megarl.algorithms.loss import Tokens, policy_loss
from megarl.algorithms.recipe import Recipe
from megarl.batch import Batch
from megarl.data.batches.batching import Share
from megarl.data.batches.packing import MicroBatch
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage, output_weight
from megarl.learner.passes import Head, Loss, Outputs
from megarl.ops.linear import listed_logprobs
from megarl.ops.linear_loss import TileLoss, linear_loss
from megarl.ops.transfer import upload

TokenLoss = Callable[[Tensor, torch.device], TileLoss]  # i64[K], response tokens of the batch -> their loss, in parts


def policy_head(
    module: Stage,
    batch: Batch,
    mesh: Mesh,
    *,
    vocab_size: int,
    temperature: float,
    dtype: torch.dtype,
    top_k: int = 0,
    loss: TokenLoss | None = None,
) -> Head:
    """Return a head: hidden states of a micro-batch -> (log-probs, entropies) of response tokens, 0 elsewhere; with
    `top_k`, also their KL to the teacher. `dtype` is that of the logits.

    With `loss`, the head's last output is the loss, and it adds the output layer's gradient to main_grad at once.
    """
    scale = _loss_scale(module, mesh.device) if loss else None

    def head(hidden: Tensor, micro: MicroBatch) -> Outputs:
        ids, teacher = _likeliest(batch, micro, top_k, vocab_size) if top_k else (None, None)
        allowed = batch.allowed(micro.token.flatten(), vocab_size)
        if allowed and ids is not None and teacher is not None:
            teacher = within_grammar(ids, teacher, *allowed)
        keep = (micro.of_token(batch.mask) > 0).flatten()
        given = hidden.flatten(0, 1), output_weight(module), upload(micro.targets, hidden.device).flatten()
        options: dict[str, Any] = {
            "keep": keep,
            "tp_group": mesh.tp_group,
            "vocab_size": vocab_size,
            "temperature": temperature,
            "logits_dtype": dtype,
            "support": batch.support(micro.token.flatten()),
            "allowed": allowed,
            "soft_cap": module.config.logit_soft_cap,
        }
        if loss:
            of_tile = loss(micro.token.flatten()[keep], hidden.device)
            logprobs, entropy, total = linear_loss(*given, of_tile, scale=scale, **options)
            return logprobs.view(micro.targets.shape), entropy.view(micro.targets.shape), total
        logprobs, entropy, listed = listed_logprobs(*given, listed=ids, **options)
        more = [] if teacher is None else [top_k_kl(listed, upload(teacher, hidden.device))]
        return tuple(values.view(micro.targets.shape) for values in (logprobs, entropy, *more))

    return head


def value_head(output: Tensor, micro: MicroBatch) -> Outputs:
    return (output.squeeze(-1),)


def policy_loss_of(recipe: Recipe, share: Share) -> Loss:
    """Return the recipe's loss on the micro-batches of an update, from the outputs of `policy_head`."""
    inputs, sequence, prompt = _loss_inputs(recipe, share), share.batch.sequence_of_token, share.batch.prompt_of_token

    def loss(outputs: Outputs, micro: MicroBatch) -> Tensor:
        logprobs, entropy, *divergence = outputs

        def of_token(values: Tensor) -> Tensor:
            return upload(micro.of_token(values), logprobs.device).flatten()

        def counted(index: Tensor) -> Tensor:  # renumbered from 0: no need to ask the device for the maximum
            return upload(micro.of_token(index).unique(return_inverse=True)[1], logprobs.device).flatten()

        tokens = Tokens(
            logprobs=logprobs.flatten(),
            entropy=entropy.flatten(),
            sequence=counted(sequence),
            prompt=counted(prompt),
            top_k_kl=divergence[0].flatten() if divergence else None,
            responses=response_places(micro.of_token(share.batch.mask), micro.of_token(sequence), micro.token)
            if recipe.token_objective
            else None,
            of_step=share.of_step,
            **{name: of_token(values) for name, values in inputs.items()},
        )
        return policy_loss(recipe, tokens)

    return loss


def token_loss_of(recipe: Recipe, share: Share) -> TokenLoss:
    """Return the loss of an update for `policy_head` to compute; the recipe must pass `is_per_token`."""
    inputs = _loss_inputs(recipe, share)

    def of_tokens(tokens: Tensor, device: torch.device) -> TileLoss:
        table = upload(torch.stack([values[tokens].float() for values in inputs.values()]), device)

        def loss(logprobs: Tensor, entropy: Tensor, rows: slice) -> Tensor:
            given: dict[str, Any] = {"sequence": None, "prompt": None, **dict(zip(inputs, table[:, rows], strict=True))}
            return policy_loss(recipe, _TileTokens(logprobs=logprobs, entropy=entropy, **given))

        return loss

    return of_tokens


class _TileTokens(Tokens):
    """Response tokens only. A tile cuts through sequences, so it has no `sequence`: a loss that reads it must fail."""

    def on_mask(self, values: Tensor) -> Tensor:
        return values


def _loss_inputs(recipe: Recipe, share: Share) -> dict[str, Tensor]:
    """Return the fields of `Tokens` that are known before an update, f[T] each."""
    assert share.weights is not None, "weights are those of an update"
    batch = share.batch
    inputs = {
        "advantages": batch.advantages,
        "weights": share.weights.float()[batch.sequence_of_token] * batch.mask,
        "mask": batch.mask,
        "old_logprobs": None if share.scores or share.is_old_policy else batch.old_logprobs,
        "ref_logprobs": batch.ref_logprobs,
        "correction": batch.correction,
        "held": batch.held,
        "sampled_logprobs": batch.rollout_logprobs if recipe.off_policy_limit else None,
    }
    if recipe.token_objective:
        inputs |= {"behavior_logprobs": batch.behavior, "added": batch.added, "off_policy": batch.off_policy}
    return {name: values for name, values in inputs.items() if values is not None}


def _loss_scale(module: Stage, device: torch.device) -> Tensor:
    """f32[]: the factor by which Megatron's schedule multiplies a loss before its backward pass."""
    one, scaled = torch.ones((), device=device), module.config.grad_scale_func
    return scaled(one).reshape(()) if scaled else one


def value_loss_of(recipe: Recipe, share: Share) -> Loss:
    """Return the critic's loss on the micro-batches of an update, from the outputs of `value_head`."""
    old_values, returns = share.batch.values, share.batch.returns
    assert old_values is not None and returns is not None
    weights = share.batch.mask / share.tokens  # the mean over tokens

    def loss(outputs: Outputs, micro: MicroBatch) -> Tensor:
        (values,) = outputs
        old, target, weight = (upload(micro.of_token(x), values.device) for x in (old_values, returns, weights))
        return value_loss(recipe, values, old, target, weight)

    return loss


def _likeliest(batch: Batch, micro: MicroBatch, top_k: int, vocabulary: int) -> tuple[Tensor, Tensor]:
    """Return the teacher's likeliest tokens and their log-probs, [N, k] each; -inf for one that the policy lacks."""
    tokens = micro.token.flatten().clamp(min=0)
    if batch.teacher_ids is None or batch.teacher_logprobs is None:
        return torch.zeros(len(tokens), top_k, dtype=torch.int64), torch.full((len(tokens), top_k), -torch.inf)
    ids, counts = batch.teacher_ids[tokens].long(), (micro.of_token(batch.mask) > 0).flatten()[:, None]
    is_listed = counts & (ids < vocabulary)
    return ids * is_listed, torch.where(is_listed, batch.teacher_logprobs[tokens, 1:], -torch.inf)
