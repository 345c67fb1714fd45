"""The user's hook, filter, advantage, objective and callbacks, called with arguments built from a run's records."""

import importlib
import inspect
import math
import re
import runpy
from collections import defaultdict
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch

from oracle.additions import added_samples, problem_of
from oracle.credit import Sample, mean
from oracle.drawn import Drawn
from oracle.dual import Dual, chain
from oracle.failures import NO_VERDICT
from oracle.groups import members_of, own_samples
from oracle.records import Run
from oracle.report import Inconsistent
from oracle.teacher_prompts import give_teacher_contexts


class Functions:
    """Those of one stage. `recipe` has them in the form that the definitions call."""

    def __init__(self, run: Run, scored) -> None:
        """`scored` gives the learner's arguments for some samples."""
        config, self._run, self._states = run.config, run, {}  # step -> the callbacks' state before it
        self.step, self._logged, self._retired, self._scored = 0, defaultdict(list), {}, scored
        r = self.recipe = SimpleNamespace(**dict.fromkeys(("filter", "group_hook", "arguments")) | vars(config.recipe))
        r.has_reference = bool(r.kl_coef or config.run.track_kl)
        adapters = {"group_hook": self._added, "filter": passes, "advantage": advantages, "token_objective": objectives}
        for field, adapter in adapters.items():
            name, lag = getattr(r, field), config.schedule.max_staleness if field in ("group_hook", "filter") else 0
            setattr(r, field, name and partial(adapter, partial(self._call, loaded(name), r.arguments or {}, lag)))
        self._teacher_prompt = getattr(r, "teacher_prompt", None) if r.has_reference else None
        self._teacher_function = None
        if re.fullmatch(r"[\w.]+:\w+", self._teacher_prompt or ""):
            lag = config.schedule.max_staleness
            self._teacher_function = partial(self._call, loaded(self._teacher_prompt), r.arguments or {}, lag)
        self._config, self._callbacks = config, [(loaded(name), {}) for name in getattr(config.run, "callbacks", ())]

    def begin_step(self, step: int, sampled: list[list[Drawn]]) -> list[list[Drawn]]:
        """Return the groups with what the hook adds."""
        self.step = step
        self._states[step] = deepcopy({key: value for _, state in self._callbacks for key, value in state.items()})
        for group in sampled:
            pass_rate = mean([s.correct for s in own_samples(group) if s.valid])
            group += self.recipe.group_hook(group, pass_rate) if self.recipe.group_hook else []
            for sample in group:
                sample.pool_pass_rate = pass_rate
            if self._teacher_prompt and not self._run.demonstrations:
                self._give_teacher_contexts(group)
        return sampled

    def _give_teacher_contexts(self, group: list[Drawn]) -> None:
        for sample in group:
            sample.has_teacher = False
        members = members_of(self.recipe, group, self._config.schedule.samples_per_prompt)
        valid = [s for s in members if s.valid]
        if valid and any(s.record["status"] not in NO_VERDICT for s in (*own_samples(group), *valid)):
            function = self._teacher_function and partial(self._teacher_function, **about(valid))
            give_teacher_contexts(self._run, valid, function)

    def _added(self, function, group: list[Drawn], pass_rate: float) -> list[Drawn]:
        members = members_of(self.recipe, group, self._config.schedule.samples_per_prompt)
        valid = [replace(s, pool_pass_rate=pass_rate) for s in members if s.valid]
        of_prompt = {"problem": problem_of(self._run, group[0]), "answer": group[0].record["answer"]}
        requests = (function(**about(valid), **of_prompt) if valid else None) or []
        return added_samples(self._run, self.step, group[0], requests if isinstance(requests, list) else [requests])

    def end_step(self, sampled: list[list[Drawn]], metrics: dict) -> dict[str, float]:
        """Run the callbacks, and return all functions' metrics. The data must have enough prompts that stay."""
        for name in (group[0].record["prompt_id"] for group in sampled if self._retired):
            if self._retired.get(name, math.inf) < self.step - self._config.schedule.max_staleness:
                raise Inconsistent(f"it has sampled {name}, which a callback has retired")
        run = SimpleNamespace(retire=lambda ids: [self._retired.setdefault(i, self.step) for i in ids], save=lambda: 0)
        for function, state in self._callbacks:
            given = about([s for group in sampled for s in own_samples(group) if s.valid])
            self._call(function, self._config.run.callback_arguments, 0, **given, run=run, state=state, metrics=metrics)
        logged, self._logged = self._logged, defaultdict(list)
        return {name: mean(values) for name, values in logged.items()}

    def _call(self, function, settings: dict, lag: int, **given):
        """`lag`: how many steps earlier the sampling of a step begins."""
        given = {"step": self.step + 1, "state": self._states[max(self.step - lag, self._run.start)]} | given
        given |= settings | settings.get(function.__name__, {})
        if "drawn" in given and inspect.signature(function).parameters.keys() & {"logprobs", "ref_logprobs", "entropy"}:
            given |= self._scored(given["drawn"])
        result = function(**{name: given[name] for name in inspect.signature(function).parameters if name in given})
        value, metrics = result if type(result) is tuple else (None, result) if type(result) is dict else (result, {})
        for name, number in metrics.items():
            self._logged[f"custom/{function.__name__}/{name}"].append(float(number))
        return value


def loaded(name: str):
    """A module of the working directory is read anew: another run's may have the same name."""
    module, _, function = name.rpartition(":")
    file = Path(module if module.endswith(".py") else module.replace(".", "/") + ".py")
    return (runpy.run_path(str(file)) if file.is_file() else vars(importlib.import_module(module)))[function]


def doubles(values) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float64)


def about(drawn: list[Drawn]) -> dict:
    """The records don't name a reward's only term, so here it is "only"."""
    scored = [s.record["status"] in ("correct", "wrong", "scored") for s in drawn]
    parts = [s.record.get("parts", {"only": s.reward} if has else {}) for s, has in zip(drawn, scored, strict=True)]
    return {
        "correct": torch.tensor([s.correct for s in drawn]),
        "truncated": torch.tensor([s.truncated for s in drawn]),
        "added": torch.tensor([s.added for s in drawn]),
        "off_policy": torch.tensor([s.off_policy for s in drawn]),
        "pool_pass_rate": doubles([s.pool_pass_rate for s in drawn]),
        "lengths": torch.tensor([sum(s.own) for s in drawn]),
        "terms": {name: doubles([own.get(name, math.nan) for own in parts]) for name in {"only"}.union(*parts)},
        "rows": [s.row for s in drawn],
        "row_ids": [s.record["prompt_id"] for s in drawn],
        "responses": [s.record["response"] for s in drawn],
        "task_names": [s.record.get("task", "") for s in drawn],
        "token_ids": [torch.tensor(s.of_own(s.tokens)) for s in drawn],
        "rollout_logprobs": [doubles(s.of_own(s.logprobs)) for s in drawn],
        "turn_rewards": [doubles(s.of_own(s.turn_rewards or [0.0] * len(s.own))) for s in drawn],
    }


def passes(function, group: list[Drawn]) -> list[Drawn]:
    valid = [s for s in group if s.valid]
    kept = torch.as_tensor(function(**about(valid))).expand(len(valid)) if valid else []
    return [s for s, keep in zip(valid, kept, strict=True) if keep]


def advantages(function, rewards: list[float], samples: list[Sample]) -> list[float] | list[list[float]]:
    given = {"rewards": doubles(rewards), "prompts": torch.tensor([s.prompt for s in samples])}
    drawn = [s.drawn for s in samples]
    return [values.tolist() for values in function(**given, **about(drawn), drawn=drawn)]


def objectives(function, response, log_ratios: list[Dual], has_reference: bool) -> list[Dual]:
    """Of each token of a response."""
    variables = [*(t.logp for t in response.tokens), *log_ratios, *(t.entropy for t in response.tokens)]
    inputs = doubles([x.value for x in variables]).requires_grad_()
    given = dict(zip(("logprobs", "log_ratio", "entropy"), inputs.view(3, -1), strict=True))
    references = [t.ref if t.has_teacher else t.logp.value for t in response.tokens]
    given |= {"ref_logprobs": doubles(references)} if has_reference else {}
    given["old_logprobs"] = (given["logprobs"] - given["log_ratio"]).detach()
    given["rollout_logprobs"] = doubles([t.behavior for t in response.tokens])
    given |= {"added": torch.tensor(response.added), "off_policy": torch.tensor(response.off_policy)}
    return [
        chain(value.item(), *((x, slope) for x, slope in zip(variables, slopes.tolist(), strict=True) if slope))
        for value in function(**given, advantages=doubles(response.advantages))
        for slopes in torch.autograd.grad(value, inputs, retain_graph=True)
    ]
