"""Translate verl's example scripts, and compare advantages and loss gradients with verl's own functions.

    python tools/compare_verl.py PACKAGE EXAMPLES

PACKAGE is the folder `verl` of the pinned release, from its wheel or a checkout; it needn't be installed. EXAMPLES is
the folder `examples` of a checkout. Bash evaluates each script with an empty PATH and prints its overrides, so no
program starts. verl's side takes its defaults from its own config, and nothing from the translation. The exit status
is 1 if a difference exceeds 1e-5, or a default or key of megarl/commands/migration/verl_keys.py disagrees with
verl's config.
"""

import argparse
import ast
import asyncio
import enum
import math
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Optional

import numpy as np
import torch
from torch import Tensor

from megarl.algorithms import credit, gae, loss, value_loss, whiten
from megarl.algorithms.loss import sequence_weights
from megarl.algorithms.mismatch import accepted
from megarl.commands.migration.reading import read
from megarl.commands.migration.translation import translate
from megarl.commands.migration.verl_keys import ACTOR, CORRECTION, DEFAULTS, VERSION
from megarl.config import Config, parse_config, yaml12

TOLERANCE = 1e-5
PROMPTS, GROUP, TOKENS = 16, 8, 48
EXAMPLES = (
    "grpo_trainer/run_qwen3_8b_fsdp.sh",
    "grpo_trainer/run_qwen3_8b_megatron.sh",
    "grpo_trainer/run_qwen3_4b_fsdp.sh",
    "grpo_trainer/run_qwen2_5_32b_fsdp.sh",
    "tuning/lora/run_qwen3_8b_fsdp.sh",
    "tuning/scaling/run_qwen2_5_72b_fsdp.sh",
    "grpo_trainer/run_qwen3_30b_a3b_megatron.sh",
    "grpo_trainer/run_nemotron_nano_v3_30b_a3b_megatron.sh",
    "ppo_trainer/run_qwen3_8b_fsdp.sh",
    "ppo_trainer/run_qwen3_8b_megatron.sh",
)
VARIANTS = (  # further overrides of the first example
    *(f"algorithm.adv_estimator={name}" for name in ("rloo", "opo", "reinforce_plus_plus")),
    "algorithm.adv_estimator=gae algorithm.gamma=0.99 algorithm.lam=0.95",
    "algorithm.norm_adv_by_std_in_grpo=false",
    *(f"{ACTOR}.policy_loss.loss_mode={name}" for name in ("gspo", "cispo", "dppo_tv", "dppo_kl")),
    *(
        f"{ACTOR}.policy_loss.loss_mode={name} {ACTOR}.loss_agg_mode=seq-mean-token-mean"
        for name in ("sapo", "geo_mean")
    ),
    f"{ACTOR}.loss_agg_mode=seq-mean-token-sum {ACTOR}.entropy_coeff=0.01",
    f"{ACTOR}.loss_agg_mode=seq-mean-token-sum-norm {ACTOR}.loss_scale_factor=2048",
    *(f"{ACTOR}.kl_loss_type={name} {ACTOR}.kl_loss_coef=0.1" for name in ("k3", "mse", "k1+", "k3+")),
    *(f"{CORRECTION}.rollout_is={level} {CORRECTION}.rollout_is_threshold=1.2" for level in ("token", "sequence")),
    f"{CORRECTION}.rollout_is=token {CORRECTION}.rollout_is_threshold=0.9_1.2",
    f"{CORRECTION}.rollout_rs=seq_sum_k1 {CORRECTION}.rollout_rs_threshold=0.5_1.3",
    f"{CORRECTION}.rollout_rs=seq_mean_k1 {CORRECTION}.rollout_rs_threshold=0.99_1.03",
    f"{CORRECTION}.bypass_mode=true",
)
# Without a PATH, these are all the commands that a script has.
PRINT_OVERRIDES = """
python3() { [ "$1" = -m ] && printf '%q\\n' "${@:3}" > overrides; }; python() { python3 "$@"; }
date() { echo today; }; mkdir() { :; }; tee() { :; }
source "$0"
"""


class Values(dict[str, Any]):
    """A section of verl's config, with attributes for keys."""

    def __getattr__(self, key: str) -> Any:
        if type(self[key]) is dict:  # converted in place, since verl's losses write to their config
            self[key] = Values(self[key])
        return self[key]


def definitions(file: Path, namespace: dict[str, Any]) -> dict[str, Any]:
    """Run a module's definitions and constants, without its imports, and return the namespace."""
    tree = ast.parse(file.read_text())
    kept = ast.FunctionDef | ast.ClassDef | ast.Assign | ast.AnnAssign
    tree.body = [node for node in tree.body if isinstance(node, kept)]
    exec(compile(tree, file, "exec"), namespace)  # annotations stay unevaluated, as in this file
    return namespace


def verl_functions(package: Path) -> SimpleNamespace:
    def same(*_: Any, **__: Any) -> Any:
        return lambda function: function

    base = {"torch": torch, "np": np, "math": math, "defaultdict": defaultdict, "Enum": enum.Enum, "Any": Any}
    functional = definitions(package / "utils/torch_functional.py", base | {"contextmanager": same()})
    base |= {"verl_F": SimpleNamespace(**functional), "deprecated": same, "ActorConfig": Values, "AlgoConfig": list}
    base |= {"Callable": Callable, "Optional": Optional, "DictConfig": dict}
    algorithms = definitions(package / "trainer/ppo/core_algos.py", dict(base))
    base["DataProto"] = SimpleNamespace(from_dict=lambda tensors: tensors)
    correction = definitions(package / "trainer/ppo/rollout_corr_helper.py", base)
    algorithms |= {"no_padding_2_padding": lambda tensor, _: tensor, "Metric": Metric, "AggregationType": Metric}
    losses = definitions(package / "workers/utils/losses.py", functional | algorithms)
    managers = {"register": same, "RewardManagerBase": object}
    manager = definitions(package / "experimental/reward_loop/reward_manager/dapo.py", managers)
    return SimpleNamespace(**correction | losses | manager)


class Metric(SimpleNamespace):
    """Takes the metrics that verl's losses report."""

    SUM = MEAN = None

    @staticmethod
    def from_dict(metrics: Any, aggregation: None) -> Any:
        return metrics


class Batch(dict[str, Any]):
    """Stands in for a padded TensorDict."""

    def select(self, *_: str) -> Batch:
        return self

    to_padded_tensor = select


def verl_config(package: Path, overrides: list[str]) -> Values:
    """Return verl's own defaults with these overrides."""
    values = yaml12.load((package / "trainer/config/_generated_ppo_trainer.yaml").read_text())
    for override in overrides:
        key, _, text = override.lstrip("+").partition("=")
        key = key.replace("reward_model.reward_kwargs", "reward.reward_kwargs")
        *sections, last = key.replace("reward_model.reward_manager", "reward.reward_manager.name").split(".")
        node = values
        for section in sections:
            node[section] = node.get(section) or {}
            node = node[section]
        node[last] = yaml12.load(text)
    values["actor_rollout_ref"]["actor"]["global_batch_info"] = {}
    return Values(values)


def seeded_batch(limit: int, dtype: torch.dtype) -> SimpleNamespace:
    """Return a batch so far off-policy that every clip acts. `used`: the lengths that the overlong penalty sees."""
    generator, shape = torch.Generator().manual_seed(0), (PROMPTS * GROUP, TOKENS)

    def normal(scale: float) -> Tensor:
        return (scale * torch.randn(shape, generator=generator, dtype=torch.float64)).to(dtype)

    lengths = torch.randint(1, TOKENS + 1, shape[:1], generator=generator)
    old = -3 - normal(1).abs()
    logprobs, values = (old + normal(1)).clamp(max=-0.01), normal(0.5)
    return SimpleNamespace(
        prompts=torch.arange(PROMPTS).repeat_interleave(GROUP),
        scores=(torch.rand(shape[:1], generator=generator) < 0.4).to(dtype),
        lengths=lengths,
        used=lengths * limit // TOKENS,
        mask=(torch.arange(TOKENS) < lengths[:, None]).to(dtype),
        old=old,
        logprobs=logprobs.requires_grad_(),
        reference=logprobs.detach() + normal(0.3),
        rollout=old + normal(0.1),
        entropy=normal(1).abs().requires_grad_(),
        values=values,
        new_values=(values + normal(0.5)).requires_grad_(),
    )


def penalized(verl: Any, config: Values, score: float, length: int) -> float:
    """Return the reward that verl's DAPO manager gives a response."""

    async def compute_score(**_: Any) -> float:
        return score

    async def decode(*_: Any) -> str:
        return ""

    manager = object.__new__(verl.DAPORewardManager)
    kwargs = config.reward.reward_kwargs
    vars(manager).update(
        compute_score=compute_score,
        is_async_reward_score=True,
        reward_router_address=None,
        overlong_buffer_cfg=kwargs.overlong_buffer_cfg,
        max_resp_len=kwargs.max_resp_len,
        loop=SimpleNamespace(run_in_executor=decode),
    )
    tokens = {"responses": np.ones(length, dtype=int), "attention_mask": np.ones(length, dtype=int)}
    item = SimpleNamespace(batch=tokens, non_tensor_batch={"data_source": "", "reward_model": {"ground_truth": ""}})
    return float(asyncio.run(manager.run_single([item]))["reward_score"])


def by_verl(verl: Any, config: Values, b: SimpleNamespace) -> list[Tensor]:
    """Return advantages, the policy loss's gradient, and with a critic the value loss's."""
    algorithm, actor, scores = config.algorithm, config.actor_rollout_ref.actor, b.scores
    if config.reward.reward_manager.name == "dapo":
        each = zip(scores.tolist(), b.used.tolist(), strict=True)
        scores = scores.new_tensor([penalized(verl, config, score, length) for score, length in each])
    rewards, mask = torch.zeros_like(b.mask).scatter(1, b.lengths[:, None] - 1, scores[:, None]), b.mask
    correction, data = algorithm.rollout_correction, Batch(dp_size=1, batch_num_tokens=None, global_batch_size=None)
    if correction.rollout_is or correction.rollout_rs:
        options = {key: value for key, value in correction.items() if key.startswith("rollout_")}
        weights, mask, _ = verl.compute_rollout_correction_and_rejection_mask(b.old, b.rollout, mask, **options)
        data |= weights or {}
    if algorithm.adv_estimator == "gae":
        advantages, returns = verl.compute_gae_advantage_return(rewards, b.values, mask, algorithm.gamma, algorithm.lam)
    else:
        estimator, scales = verl.get_adv_estimator_fn(algorithm.adv_estimator), algorithm.norm_adv_by_std_in_grpo
        given = {"index": b.prompts.numpy(), "norm_adv_by_std_in_grpo": scales, "config": algorithm}
        advantages, returns = estimator(rewards, mask, **given)
    data |= {"response_mask": mask, "advantages": advantages, "returns": returns, "values": b.values}
    data |= {"old_log_probs": b.rollout if correction.bypass_mode else b.old, "ref_log_prob": b.reference}
    total, _ = verl.ppo_loss(actor, {"log_probs": b.logprobs, "entropy": b.entropy}, data)
    found = [advantages * mask, gradient(total, b.logprobs, b.entropy)]
    if algorithm.adv_estimator == "gae":  # the critic's aggregation refers to the actor's
        critic = Values(config.critic | {key: actor[key] for key in ("loss_agg_mode", "loss_scale_factor")})
        found.append(gradient(verl.value_loss(critic, {"values": b.new_values}, data)[0], b.new_values))
    return found


def by_megarl(config: Config, b: SimpleNamespace) -> list[Tensor]:
    recipe, limit, mask = config.recipe, config.rollout.max_response_tokens, b.mask.flatten()
    credited = credit(recipe, b.prompts, b.scores, lengths=b.lengths, used=b.used, max_response_tokens=limit)
    advantages, of_critic = credited.advantages.to(mask)[:, None] * b.mask, []
    sequence = torch.arange(len(b.scores)).repeat_interleave(TOKENS)
    if recipe.needs_critic:
        raw, returns = gae(recipe, credited.advantages, b.values.flatten(), mask, sequence)
        advantages = whiten(recipe, raw, mask).view_as(b.mask)
        weights = sequence_weights(recipe, b.lengths, b.prompts, limit).to(mask)[sequence] * mask
        error = value_loss(recipe, b.new_values.flatten(), b.values.flatten(), returns, weights)
        of_critic = [gradient(error, b.new_values)]
    given = {"entropy": b.entropy, "ref_logprobs": b.reference, "rollout_logprobs": b.rollout}
    total = loss(recipe, b.logprobs, b.old, advantages, b.mask, max_response_tokens=limit, **given)
    kept = accepted(recipe, b.old.flatten(), b.rollout.flatten(), mask, sequence).view_as(b.mask)
    return [advantages * kept, gradient(total, b.logprobs, b.entropy), *of_critic]


def gradient(total: Tensor, *inputs: Tensor) -> Tensor:
    return torch.stack(torch.autograd.grad(total, inputs, materialize_grads=True))


def differences(verl: Any, theirs: Values, ours: Config, dtype: torch.dtype) -> list[float]:
    """Return the largest difference of each result, as a share of verl's largest value."""
    batch = seeded_batch(theirs.data.max_response_length, dtype)
    pairs = zip(by_megarl(ours, batch), by_verl(verl, theirs, batch), strict=True)
    return [float((own - other).abs().max() / other.abs().max()) for own, other in pairs]


def wrong_defaults(package: Path) -> Iterator[str]:
    """Yield each default that isn't verl's. Translating verl's own configs raises UserError for an unknown key."""
    files = [package / f"trainer/config/_generated_ppo_{engine}trainer.yaml" for engine in ("megatron_", "")]
    own = read(files[0]) | read(files[1])
    for key, default in DEFAULTS.items():
        if key in own and own[key].value != default and "${" not in str(default):
            yield f"{key}: verl's default is {own[key].value}, not {default}"
    for file in files:
        translate(file, [], "runs/verl")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("package", type=Path)
    parser.add_argument("examples", type=Path)
    options = parser.parse_args()
    version = options.package / "version/version"
    if not version.is_file() or version.read_text().strip() != VERSION:
        parser.error(f"{options.package} is not the package of verl {VERSION}")
    verl, failures = verl_functions(options.package), [*wrong_defaults(options.package)]
    print("| example | dtype | advantages | policy gradient | value gradient |\n|---|---|---:|---:|---:|")
    for name, further in [*((name, "") for name in EXAMPLES), *((EXAMPLES[0], variant) for variant in VARIANTS)]:
        with tempfile.TemporaryDirectory() as folder:
            command = [shutil.which("bash") or "bash", "-c", PRINT_OVERRIDES, (options.examples / name).resolve()]
            variables = {"PATH": os.devnull, "HOME": "/home/user", "RAY_DATA_HOME": "/data"}
            subprocess.run(command, cwd=folder, env=variables, capture_output=True, check=True)
            file = Path(folder, "overrides")
            ours = parse_config(yaml12.load(translate(file, further.split(), "runs/verl").text()))
            theirs = verl_config(options.package, [*shlex.split(file.read_text()), *further.split()])
        for dtype in (torch.float64, torch.float32):
            found = differences(verl, theirs, ours, dtype)
            cells = [further or name, str(dtype).removeprefix("torch."), *(f"{value:.1e}" for value in found), ""]
            print(row := f"| {' | '.join(cells[:5])} |")
            failures += [row] * (not all(value <= TOLERANCE for value in found))
    print("\n".join(f"FAILED: {failure}" for failure in failures) or f"All differences are within {TOLERANCE}.")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
