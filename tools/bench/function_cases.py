"""The public functions that commands.py measures. Their inputs are made in memory, from the size in a folder."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import grading
import numpy as np
import torch
import yaml
from command_cases import Case, Side, Work
from torch import Tensor

from megarl.algorithms import Recipe, credit, gae, loss, mismatch_weights, value_loss, whiten
from megarl.algorithms.credit import credit_groups
from megarl.config import dump_config, load_config
from megarl.ops.linear import linear_logprob
from megarl.rewards.pool import RewardPool
from megarl.types import Prompt, RewardStatus, Sample, SampleGroup

GROUP, RESPONSES, WIDTH, VOCABULARY, KL_COEF = 8, 64, 256, 32_768, 0.01
GRPO, PPO = Recipe.named("grpo", kl_coef=KL_COEF, mismatch="token_tis"), Recipe.named("ppo")


def size_only(folder: Path, size: int) -> None:
    (folder / "size").write_text(str(size))


def sized(side: Callable[[int], Work]) -> Side:
    return lambda folder: side(int((folder / "size").read_text()))


def credited(samples: int) -> Work:
    return partial(credit, GRPO, torch.arange(samples) // GROUP, torch.rand(samples).round())


def credited_groups(samples: int) -> Work:
    ids, logprobs = np.zeros(100, np.int32), np.zeros(100, np.float32)
    statuses = [RewardStatus.CORRECT, RewardStatus.WRONG] * (GROUP // 2)
    group = [Sample(i, ids, logprobs, "", "stop", ids, status) for i, status in enumerate(statuses)]
    groups = [SampleGroup(Prompt(str(i), "", ids, "1", "rows"), group) for i in range(samples // GROUP)]
    return partial(credit_groups, GRPO, groups)


def standardized(samples: int) -> Work:
    rewards = torch.rand(samples // GROUP, GROUP).round()
    return lambda: (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-6)


def responses(tokens: int) -> tuple[Tensor, ...]:
    """Return four sets of similar log-probs and a mask, each f32[RESPONSES, tokens], and advantages."""
    logprobs = -torch.rand(RESPONSES, tokens) - 0.01 * torch.rand(4, RESPONSES, tokens)
    mask = torch.arange(tokens) < torch.linspace(tokens / 2, tokens, RESPONSES)[:, None]
    return *logprobs, mask.float(), torch.randn(RESPONSES)


def grpo_loss(tokens: int) -> Work:
    new, old, reference, sampled, mask, advantages = responses(tokens)
    new.requires_grad_()
    return lambda: loss(GRPO, new, old, advantages, mask, ref_logprobs=reference, rollout_logprobs=sampled).backward()


def plain_grpo_loss(tokens: int) -> Work:
    new, old, reference, sampled, mask, advantages = responses(tokens)
    new.requires_grad_()

    def work() -> None:
        ratio, weights = (new - old).exp(), (old - sampled).exp().clamp(max=2)
        objective = torch.minimum(ratio * advantages[:, None], ratio.clamp(0.8, 1.2) * advantages[:, None])
        kl = (reference - new).exp() - (reference - new) - 1
        (((KL_COEF * kl - weights * objective) * mask).sum(1) / mask.sum(1)).mean().backward()

    return work


def mismatch(tokens: int) -> Work:
    _, old, _, sampled, mask, _ = (tensor.flatten() for tensor in responses(tokens))
    return partial(mismatch_weights, GRPO, old, sampled, mask, torch.arange(len(mask)) // tokens)


def plain_mismatch(tokens: int) -> Work:
    _, old, _, sampled, mask, _ = responses(tokens)
    return lambda: (old - sampled).exp().clamp(max=2) * mask


def critic(tokens: int) -> Work:
    values, old_values, _, _, mask, rewards = (tensor.flatten() for tensor in responses(tokens))
    sequence = torch.arange(len(mask)) // tokens

    def work() -> None:
        advantages, returns = gae(PPO, rewards, old_values, mask, sequence)
        whiten(PPO, advantages, mask)
        value_loss(PPO, values, old_values, returns, mask)

    return work


def plain_critic(tokens: int) -> Work:
    values, old_values, rewards, _, mask, _ = responses(tokens)

    def work() -> None:
        next_value, advantage, columns = torch.zeros(RESPONSES), torch.zeros(RESPONSES), []
        for t in reversed(range(tokens)):
            advantage = (rewards[:, t] + next_value - old_values[:, t] + 0.95 * advantage) * mask[:, t]
            next_value = old_values[:, t] * mask[:, t]
            columns.append(advantage)
        advantages = torch.stack(columns[::-1], 1)
        returns, kept = advantages + old_values, advantages[mask > 0]
        advantages.sub_(kept.mean()).div_(kept.std())
        clipped = old_values + (values - old_values).clamp(-0.2, 0.2)
        (torch.maximum((values - returns) ** 2, (clipped - returns) ** 2) * mask).sum()

    return work


def log_softmax(hidden: Tensor, weight: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    logprobs = (hidden @ weight.T).log_softmax(-1)
    return logprobs.gather(1, targets[:, None])[:, 0], -(logprobs.exp() * logprobs).sum(-1)


def head(function: Callable[..., tuple[Tensor, Tensor]], tokens: int) -> Work:
    hidden, weight = ((torch.randn(rows, WIDTH) / 4).requires_grad_() for rows in (tokens, VOCABULARY))
    targets = torch.randint(VOCABULARY, (tokens,))
    return lambda: function(hidden, weight, targets)[0].sum().backward()


def answers(count: int) -> list[grading.Item]:
    """Return distinct responses with their ground truths, which only a symbolic comparison tells equal or not."""
    response = r"We simplify the sum. " * 50 + r"So it is $\boxed{\sqrt{%d}}$."
    return [(response % (4 * i + i % 2), rf"2\sqrt{{{i}}}") for i in range(count, 2 * count)]


def graded(count: int) -> Work:
    def work() -> None:
        with RewardPool() as pool:
            grading.grade_all(pool, answers(count))

    return work


def verified(count: int) -> Work:
    return lambda: [*map(grading.direct, answers(count))]


def config_file(folder: Path, tasks: int) -> None:
    sections = {f"task_{i}": {"data": {"train": "arithmetic"}, "reward": {"name": "math"}} for i in range(tasks)}
    (folder / "config.yaml").write_text(yaml.safe_dump({"model": {"path": "built-in"}, "tasks": sections}))


def config_read_and_dumped(folder: Path) -> Work:
    return lambda: dump_config(load_config(folder / "config.yaml", []))


def yaml_read_and_dumped(folder: Path) -> Work:
    resolved = yaml.safe_load(config_read_and_dumped(folder)())
    return lambda: (yaml.safe_load((folder / "config.yaml").read_text()), yaml.safe_dump(resolved))


SAMPLES, TOKENS = (size_only, "samples", 16, 8192), (size_only, "tokens in each of 64 responses", 16, 2000)
CASES = [
    Case("`credit`", *SAMPLES, sized(credited), "mean and std in torch", sized(standardized)),
    Case("`credit_groups`", *SAMPLES, sized(credited_groups)),
    Case("`loss`, with its gradient", *TOKENS, sized(grpo_loss), "GRPO's formula in torch", sized(plain_grpo_loss)),
    Case("`mismatch_weights`", *TOKENS, sized(mismatch), "its formula in torch", sized(plain_mismatch)),
    Case("`gae`, `whiten`, `value_loss`", *TOKENS, sized(critic), "a loop in torch", sized(plain_critic)),
    Case(
        "`linear_logprob`, with its gradient",
        *(size_only, "tokens", 16, 256),
        sized(partial(head, linear_logprob)),
        *("a GEMM and `log_softmax`", sized(partial(head, log_softmax))),
    ),
    Case("`RewardPool`", size_only, "responses", 4, 100, sized(graded), "math-verify", sized(verified)),
    Case(
        "`load_config`, `dump_config`",
        config_file,
        "tasks",
        1,
        3,
        config_read_and_dumped,
        "PyYAML",
        yaml_read_and_dumped,
    ),
]
