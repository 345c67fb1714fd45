"""A recipe whose `advantage` and `token_objective` are the user's functions, in the form that the definitions call."""

from __future__ import annotations

import importlib
import runpy
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch

from oracle.credit import Sample
from oracle.dual import Dual, chain


def with_functions(recipe: SimpleNamespace) -> SimpleNamespace:
    r = SimpleNamespace(**vars(recipe))
    r.advantage = r.advantage and partial(advantages, loaded(r.advantage))
    r.token_objective = r.token_objective and partial(objective, loaded(r.token_objective))
    return r


def loaded(name: str):
    """A module of the working directory is read anew: another run's may have the same name."""
    module, _, function = name.rpartition(":")
    file = Path(module if module.endswith(".py") else module.replace(".", "/") + ".py")
    return (runpy.run_path(str(file)) if file.is_file() else vars(importlib.import_module(module)))[function]


def advantages(function, rewards: list[float], samples: list[Sample]) -> list[float]:
    others = (torch.tensor([getattr(s, field) for s in samples]) for field in ("prompt", "correct", "length"))
    return function(torch.tensor(rewards, dtype=torch.float64), *others).tolist()


def objective(function, logp: Dual, log_ratio: Dual, advantage: float) -> Dual:
    given = torch.tensor([[logp.value], [log_ratio.value], [advantage]], dtype=torch.float64, requires_grad=True)
    value = function(*given).sum()
    by_logp, by_ratio, _ = torch.autograd.grad(value, given)[0].flatten().tolist()
    return chain(value.item(), (logp, by_logp), (log_ratio, by_ratio))
