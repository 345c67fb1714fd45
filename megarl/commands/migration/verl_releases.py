"""The defaults of verl's earlier releases, and of the fork that the authors of RAFT++ and Reinforce-Rej published."""

from dataclasses import replace
from typing import Any

from megarl.commands.migration.releases import VERSION_KEY, Change, History, Release
from megarl.commands.migration.source import Source
from megarl.commands.migration.verl_keys import ACTOR, ROLLOUT

OLDEST = "0.2"
FORK = "Minimal-RL"  # RLHFlow/Minimal-RL, made between verl 0.3 and 0.4
FORK_LOSS, FORK_ESTIMATORS = f"{ACTOR}.policy_loss", ("raft", "reinforce_rej")
FORK_DEFAULTS = {f"{ACTOR}.entropy_coeff": 0.001, FORK_LOSS: "plusplus"}  # where they aren't those of 0.4

GSPO_AGGREGATION = Change("0.9.1", "gspo took seq-mean-token-mean, not loss_agg_mode")
GRAD_CLIP = Change("0.8", "FSDP clipped gradients at grad_clip, not at optim.clip_grad")
SUM_NORM = Change("0.7.1", "seq-mean-token-sum-norm took the sum over a micro-batch's responses, not the mean")
GREEDY_VALIDATION = Change("0.7", "validation was greedy unless val_kwargs.do_sample=true", since="0.3")


def release_of(source: Source, is_megatron: bool) -> Release:
    name, history = source.optional(VERSION_KEY, str) or "", _history(source, is_megatron)
    is_named = name.lower().replace("_", "-") == FORK.lower()
    if is_named or FORK_LOSS in source.settings or source.hint("algorithm.adv_estimator", str) in FORK_ESTIMATORS:
        release = Release(source, history, "0.4", OLDEST)
        source.keys = replace(source.keys, trainer=FORK, defaults={**source.keys.defaults, **FORK_DEFAULTS})
        return release
    return Release(source, history, name, OLDEST)


def is_fork(source: Source) -> bool:
    return source.keys.trainer == FORK


def _history(source: Source, is_megatron: bool) -> History:
    history: dict[str, dict[str, Any]] = {
        f"{ACTOR}.entropy_coeff": {"0.4": 0.001},
        f"{ACTOR}.clip_ratio_c": {"0.4": None},
        f"{ACTOR}.clip_ratio_low": {"0.4": f"${{{ACTOR}.clip_ratio}}"},
        f"{ACTOR}.clip_ratio_high": {"0.4": f"${{{ACTOR}.clip_ratio}}"},
        "algorithm.use_kl_in_reward": {"0.4": not source.hint(f"{ACTOR}.use_kl_loss", bool)},
        f"{ROLLOUT}.calculate_log_probs": {"0.9": False},
    }
    if not is_megatron:
        return history | {f"{role}.optim.clip_grad": {"0.8": f"${{{role}.grad_clip}}"} for role in (ACTOR, "critic")}
    return history | {
        f"{ACTOR}.optim.lr_decay_style": {"0.4.1": "constant", "0.5": "linear"},
        "critic.optim.lr_decay_style": {"0.4.1": "constant", "0.6": "linear"},
        "critic.optim.lr": {"0.4.1": 1e-5, "0.6": 1e-6},
    }
