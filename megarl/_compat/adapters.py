"""Functions and tables that earlier releases offered, written over today's. paths.py says where each one appears."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from megarl import batch as batches
from megarl._compat.arguments import REJECTIONS
from megarl.algorithms import Credit, Recipe, mismatch
from megarl.algorithms.loss import sequence_weights
from megarl.algorithms.reductions import Sums
from megarl.commands.table import COMMANDS
from megarl.config import Config, DataConfig, RewardConfig, published
from megarl.config.attention import has_fused_layers
from megarl.config.environment import EnvironmentConfig
from megarl.config.load import validated
from megarl.config.overrides import apply_overrides
from megarl.config.sharing import layout_obstacle
from megarl.data.batches.samples import SelectedSamples
from megarl.data.conversations import BadMessage, Turn, messages_of
from megarl.data.loading import Loader, Split
from megarl.data.origins import Origins
from megarl.data.problems import Problem
from megarl.data.prompts import PromptSet, load_problems
from megarl.models.family import layers_of_stages, rotary
from megarl.monitoring.alarm_rules import JUMPS
from megarl.planner.memory import Parameters, of_stage
from megarl.plugins.loader import FUNCTION, load_function, number_of
from megarl.run.metrics_file import read_metrics
from megarl.types import Metrics, SampleGroup
from megarl.workers.node_agent import NodeAgent

if TYPE_CHECKING:
    from megarl.study.config import Row

HOST, COPIED = 10e9, 5e9  # bytes per second, with which the planner estimated weight syncs through host memory
EXAMPLES = {name: list(command.examples) for name, command in COMMANDS.items() if command.examples}
NAME = re.compile(FUNCTION)
ON_RANKS = tuple(name for name, command in COMMANDS.items() if command.on_ranks)
REJECTS_SEQUENCES = tuple(REJECTIONS)
TOOLS = {name: command.run for name, command in COMMANDS.items() if isinstance(command.run, str)}
stop_requested = property(lambda self: self.stop_file.exists())  # of RunLog
WATCHED = {name: (jump.least, jump.try_this) for name, jump in JUMPS.items()}


def token_weights(
    recipe: Recipe, mask: Tensor, sequence: Tensor, prompt: Tensor, max_response_tokens: int | None = None
) -> Tensor:
    """f[T]: `sequence_weights`, spread over the response tokens. All tensors are [T]."""
    ids, index = torch.unique(sequence, return_inverse=True)
    tokens = torch.zeros_like(ids).index_add(0, index, (mask > 0).to(ids))
    prompts = torch.zeros_like(ids).scatter(0, index, prompt.to(ids))
    weights = sequence_weights(recipe, tokens, prompts, max_response_tokens)
    return mask * weights.to(torch.result_type(mask, 1.0))[index]


def count_present(index: Tensor, mask: Tensor) -> int:
    """Return how many sequences, or prompts, have response tokens; at least 1."""
    return max(len(index[mask > 0].unique()), 1)


def mismatch_metrics(logprobs: Tensor, rollout_logprobs: Tensor, mask: Tensor) -> Metrics:
    if not (mask > 0).any():
        return {}
    sums = Sums()
    mismatch.add_mismatch(sums, logprobs.flatten(), rollout_logprobs.flatten(), mask.flatten())
    return mismatch.mismatch_metrics(sums)


class Batch(batches.Batch):
    """A Batch with the fields in their old order; a prompt is what precedes its sequence's first response token."""

    def __init__(
        self,
        tokens: Tensor,
        cu_seqlens: Tensor,
        mask: Tensor,
        advantages: Tensor,
        prompt_index: Tensor,
        rollout_logprobs: Tensor | None = None,
        old_logprobs: Tensor | None = None,
        ref_logprobs: Tensor | None = None,
        values: Tensor | None = None,
        returns: Tensor | None = None,
        correction: Tensor | None = None,
        **newer: Any,
    ) -> None:
        before = [int((part.cumsum(0) == 0).sum()) for part in mask.split(cu_seqlens.diff().tolist())]
        newer.setdefault("prompt_lengths", torch.tensor(before, dtype=torch.int64))
        newer |= {"rollout_logprobs": rollout_logprobs, "old_logprobs": old_logprobs, "ref_logprobs": ref_logprobs}
        newer |= {"values": values, "returns": returns, "correction": correction}
        super().__init__(tokens, cu_seqlens, mask, advantages, prompt_index, **newer)


def build_batch(groups: list[SampleGroup], credit: Credit) -> batches.Batch:
    """Return the kept samples of a step, in the order of their groups."""
    kept = SelectedSamples(groups, credit)
    return kept.select(torch.arange(len(kept.lengths))).batch()


def minibatches(
    batch: batches.Batch, prompts_per_step: int, minibatch_prompts: int | None, epochs: int, pairs: bool = False
) -> Iterator[batches.Batch]:
    """Yield the batch of each optimizer update, unless it is empty. With `pairs`, only prompts in the batch count."""
    index = torch.unique(batch.prompt_index, return_inverse=True)[1] if pairs else batch.prompt_index
    update = index // (minibatch_prompts or prompts_per_step)
    for number in update.unique().tolist() * epochs:
        yield batch.select((update == number).nonzero().flatten())


def load_demonstrations(config: Config, tokenizer: Any) -> tuple[PromptSet, dict[str, np.ndarray], int]:
    """Return the prompts, the response's token ids by prompt id, and how many were over the token limits."""
    from megarl.sft import Demonstrations  # imports Megatron

    problems = load_problems(config.data, "train")
    prompts = Demonstrations(config, tokenizer, problems).prompts
    responses = {
        prompt.id: np.array([*tokenizer.encode(prompt.answer, add_special_tokens=False), tokenizer.eos_token_id], "i4")
        for prompt in prompts.prompts
    }
    return prompts, responses, len(problems) - len(responses)


def apply_override(values: dict[str, Any], override: str) -> None:
    apply_overrides(values, [override])


def published_values(setting: str, objective: str) -> dict[str, dict[str, Any]]:
    return published.published_values(setting, {"objective": objective})


def rope_type(hf_config: Any) -> str:
    return (getattr(hf_config, "rope_parameters", None) or {}).get("rope_type", "default")


def rotary_inv_freq(hf_config: Any) -> Tensor:
    return rotary(hf_config)[0]


def turns_of(value: Any) -> tuple[Turn, ...]:
    """Return a list of messages as turns, () for anything else."""
    try:
        return messages_of(value)
    except BadMessage:
        return ()


def of_fullest_stage(arch: Any, stages: int) -> Parameters:
    layers = layers_of_stages(arch.num_layers, stages)
    return max((of_stage(arch, layers, stage) for stage in range(stages)), key=lambda count: count.all)


def patch_megatron() -> None:
    importlib.import_module("megarl.learner.megatron_patches").apply()


def probe_agreement(config: Config, learner: Any, rollout: Any) -> Metrics:
    return importlib.import_module("megarl.learner.agreement").Probe(config, learner, rollout).metrics


def check_agreement(config: Config, metrics: Metrics, sampling: Any = None) -> Metrics:
    mismatch_limits = importlib.import_module("megarl.learner.mismatch_limits")
    limit = mismatch_limits.mismatch_limit(config, sampling or config.rollout)
    if metrics and not metrics["mismatch/mean"] <= limit:
        raise mismatch_limits.MismatchError(
            f"mismatch/mean is {metrics['mismatch/mean']:.2g}, over the limit of {limit:g}"
        )
    return metrics


def can_share_prompts(learner: Any, precision: str, arch: Any = None) -> bool:
    dtype = importlib.import_module("megarl.learner.model").params_dtype(precision)
    return not layout_obstacle(learner, arch, arch is not None and has_fused_layers(arch, learner, dtype))


def prefix_sharing(learner: Any, precision: str, arch: Any) -> bool | str:
    return can_share_prompts(learner, precision, arch) and learner.share_prompts


def node_agent(config: Config, invitation: Any, node: int, nodes: int) -> NodeAgent:
    return NodeAgent(invitation, node)


def check_name(name: str) -> None:
    """Raise ValueError if no reward can have this name."""
    validated(RewardConfig, {"name": name}, ("reward",))


def verdict(name: str, response: str, answer: str) -> bool:
    """Call the user's `module:function` in this process."""
    return number_of(load_function("reward.name", name)(response, answer)) >= 1


def metrics_of_row(row: Row) -> list[Metrics]:
    return read_metrics(row.folder)


# Members of Learner, RolloutPool and RolloutSource, for a loop that offloads and syncs the weights itself.
members = property(lambda self: self.replicas)
lent_bytes = property(lambda self: self.offload.size)
sampler = property(lambda self: self.controller and self.controller.sampler)
train_prompts = property(lambda self: self.controller.train_prompts)
eval_prompts = property(lambda self: self.controller.eval_prompts)
sync = property(lambda self: self.placement.weight_sync)
claim_memory = property(lambda self: self.placement.claim_memory)
wait_ready = property(lambda self: self.placement.wait_ready)


@contextmanager
def at_rest(self: Any, sync: Callable[[], None] = lambda: None) -> Iterator[None]:
    with self.offload.training_state():
        sync()
        with self.offload.weights.lent():
            yield


def update_weights(self: Any, weights: Any, version: int) -> None:
    self.placement.sync(weights, version)
    self._on_rank_0(lambda controller: controller.prefetch(version))


def next_rollout(self: Any, step: int, weights: Any) -> Any:
    if rollout := _awake(self, "rollout", lambda controller: controller.request_rollout(step), weights):
        self.controller.accept(rollout, step)
    return rollout


def evaluate(self: Any, weights: Any) -> Any:
    return _awake(self, "evaluate", lambda controller: controller.request_evaluation(), weights)


def _awake(source: Any, *request: Any) -> Any:
    if not source.config.engines_sleep:
        return source._wait(*request)
    source.placement.wake()
    result = source._wait(*request)
    source.placement.sleep()
    return result


def step_agreement(
    config: Config, ranks: Any, step: int, sampled: Any, learned: Any, updates: list[Any], check: bool = True
) -> Metrics:
    """Return a step's mismatch/* metrics. With `check`, apply `check_agreement` unless some tokens are stale."""
    from megarl.learner.agreement import step_mismatch_metrics

    metrics = step_mismatch_metrics(config, ranks, step, sampled, learned, updates)
    if check and metrics and not any(name.startswith("mismatch/lag_") for name in metrics):
        return check_agreement(config, metrics)
    return metrics


def read_problems(
    data: DataConfig,
    split: Split,
    whole_rows: bool,
    strict: bool,
    revisions: dict[str, str],
    environment: EnvironmentConfig | None = None,
    begun: Origins | None = None,
    origins: dict[str, str] | None = None,
) -> Iterator[Problem]:
    """Yield what `load_problems` returns, and fill in its `revisions` and `origins`."""
    origins = {} if origins is None else origins
    return Loader(data, split, whole_rows, strict, environment, begun, revisions=revisions, origins=origins).problems()
