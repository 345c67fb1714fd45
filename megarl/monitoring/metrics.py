"""Metrics of a step's samples and updates."""

import math
from collections import Counter, defaultdict
from typing import Any

import numpy as np
import torch

from megarl.algorithms.loss import clipped_tokens, kl_estimate, skips_zero_advantage
from megarl.algorithms.mismatch import sequence_mean
from megarl.algorithms.reductions import Ranks, Sums
from megarl.batches.batching import Plan, Update
from megarl.batches.samples import SelectedSamples
from megarl.config.evaluation_sets import set_name
from megarl.monitoring.pass_at_k import Estimates, mean_estimates, set_estimates
from megarl.monitoring.reward_alarms import is_alarming
from megarl.monitoring.scores import left_out_counts, part_means, pass_rates, score_metrics, split_metrics
from megarl.ops.rules import LOG_RATIO_LIMIT
from megarl.recipes.clips import CLIP_BOUNDS, CLIP_RULES
from megarl.recipes.recipe import Recipe
from megarl.rewards.tally import tally
from megarl.sample_endings import Ending, ending_of
from megarl.samples.figures import ABSTENTIONS, MISSING
from megarl.types import Metrics, RewardStatus, Rollout, Sample, SampleGroup


def sample_metrics(rollout: Rollout, plan: Plan, step: int) -> Metrics:
    """Return rewards, groups, lengths and staleness of all samples, backfill included, and how many the recipe kept."""
    groups = [*rollout.groups, *rollout.replaced]
    samples = [sample for group in groups for sample in group.drawn]
    right, scores = pass_rates(groups), score_metrics(groups)
    statuses = Counter(sample.status for sample in samples)
    greedy = [group.greedy for group in groups if group.greedy]
    added = [sample for group in groups for sample in group.added]
    others = [*greedy, *(sample for sample in added if sample.problem is not None)]  # that engines have generated
    versions = [sample.weight_versions for sample in rollout.samples]  # not concatenated: the GPUs wait for this
    tokens = sum(map(len, versions))
    logprob = sum(float(sample.rollout_logprobs.sum()) for sample in samples)
    sampled_tokens = sum(sample.sampled_tokens for sample in samples)
    logged = defaultdict[str, list[float]](list)
    for sample in samples:
        for name, value in sample.extra.items():
            if isinstance(value, (int, float)):
                logged[f"reward/extra/{name}"].append(value)
    return {
        **({"reward/mean": scores.pop("score")} if "score" in scores else {}),
        **(_correctness(right) if len(right) else {}),
        **_pass_rates_of_sources(groups),
        **{f"reward/{name}": value for name, value in scores.items()},
        **split_metrics(groups),
        **{name: float(np.mean(logged[name])) for name in sorted(logged)},
        **_zero_variance(groups),
        "samples/generated": len(samples) + len(others),
        "tokens/generated": sampled_tokens + sum(sample.sampled_tokens for sample in others),
        "samples/kept": int((plan.responses > 0).sum()),
        "samples/rejected": int((plan.responses == 0).sum()),  # because of the mismatch of their log-probs
        "tokens/kept": int(plan.responses.sum()),
        "tokens/pass": plan.tokens,  # through the model in one pass over all that has a gradient, prompts included
        "response/length": float(np.mean([len(sample.response_ids) for sample in samples])),
        "response/turns": float(np.mean([sample.turns for sample in samples])),
        **episode_metrics(samples),
        **_ending_shares(samples),
        # Estimated from the sampling policy's own log-probs; those of an environment's tokens are 0.
        "response/entropy": -logprob / max(sampled_tokens, 1),
        "response/truncated": float(np.mean([sample.truncated for sample in samples])),
        **{f"reward/{status}": statuses[status] / len(samples) for status in RewardStatus},
        "reward/undecided": sum(left_out_counts(groups).values()) / len(samples),
        "reward/penalised": float(np.mean([sample.is_penalised for sample in samples])),
        "reward/alarm": float(is_alarming(statuses)),
        # Weight versions that a token's sampler was behind.
        "staleness/mean": (step * tokens - sum(int(own.sum()) for own in versions)) / tokens,
        "staleness/max": step - min(int(own.min()) for own in versions if len(own)),
        "engines/restarts": rollout.restarts,
        **rollout.engines,
        **rollout.selection,
        **{f"time/{name}": seconds for name, seconds in rollout.seconds.items()},
    }


def _pass_rates_of_sources(groups: list[SampleGroup]) -> Metrics:
    """Return the pass rate of each source of a mixture that has one."""
    sources = sorted({group.prompt.source for group in groups if group.has_correctness})
    names = [set_name(source) for source in sources]
    names = names if len(set(names)) == len(names) else sources
    metrics = Metrics()
    for name, source in zip(names, sources, strict=True):
        rates = pass_rates([group for group in groups if group.prompt.source == source])
        if len(sources) > 1 and len(rates):
            metrics[f"reward/pass_rate/{name}"] = float(rates.mean())
    return metrics


def _zero_variance(groups: list[SampleGroup]) -> Metrics:
    """Return the share of groups whose scores are all equal, among those that have any."""
    scores = ({sample.reward for sample in group.drawn if sample.has_score} for group in groups)
    is_constant = [len(distinct) == 1 for distinct in scores if distinct]
    return {"groups/zero_variance": float(np.mean(is_constant))} if is_constant else {}


def added_metrics(rollout: Rollout) -> Metrics:
    """Return what recipe.group_hook has added to a step's groups."""
    groups = [*rollout.groups, *rollout.replaced]
    added = [sample for group in groups for sample in group.added]
    pass_rate = tally(added).pass_rate
    return {
        "added/groups": float(np.mean([bool(group.added) for group in groups])),
        "added/samples": len(added),
        "added/skipped": sum(group.skipped_additions for group in groups),
        **({} if pass_rate is None else {"added/correct": pass_rate}),
    }


def episode_metrics(samples: list[Sample]) -> Metrics:
    """Return means over those samples that are episodes; nothing if none is."""
    episodes = [sample.episode for sample in samples if sample.episode]
    if not episodes:
        return {}
    turns = [turn for episode in episodes for turn in episode["turns"]]
    continued = sum(len({turn["after"] for turn in episode["turns"]} - {None}) for episode in episodes)
    rewards = [turn["reward"] for turn in turns if "reward" in turn]
    sums = {
        "episode/branches": len(turns) - continued,
        "episode/tool_calls": sum(len(turn["message"].get("tool_calls") or ()) for turn in turns),
        "episode/tool_errors": sum(episode["tool_errors"] for episode in episodes),
        **({"episode/turn_rewards": sum(rewards)} if rewards else {}),
        "time/tools": sum(episode["tool_seconds"] for episode in episodes),
        "time/parsing": sum(episode.get("parse_seconds", 0) for episode in episodes),
        "episode/parse_timeouts": sum(episode.get("parse_timeouts", 0) for episode in episodes),
    }
    means = {name: value / len(episodes) for name, value in sums.items()}
    return means | grammar_shares(turns) | _logged_by_episodes(samples) | _tool_counts(episodes)


def _logged_by_episodes(samples: list[Sample]) -> Metrics:
    means = part_means(sample.episode.get("metrics", {}) for sample in samples if sample.episode)
    return {f"episode/extra/{name}": mean for name, mean in means.items()}


def _tool_counts(episodes: list[dict[str, Any]]) -> Metrics:
    """Return the calls of each tool, how many of them have failed, and how many of those have timed out."""
    calls = Counter(tool for episode in episodes for tool, _ in episode.get("calls", ()))
    errors = Counter(tool for episode in episodes for tool, error in episode.get("calls", ()) if error is not None)
    timeouts = Counter(episode["timed_out"] for episode in episodes if "timed_out" in episode)
    counts = {"calls": calls, "errors": errors, "timeouts": timeouts}
    return {f"tool/{tool}/{name}": count[tool] for tool in sorted(calls | timeouts) for name, count in counts.items()}


def _ending_shares(samples: list[Sample]) -> Metrics:
    """Return the share of the samples with each ending and, if there are episodes, of those that a failure masks."""
    endings = [*map(ending_of, samples)]
    counts = {f"ending/{ending}": endings.count(ending) for ending in Ending}
    if any(sample.episode for sample in samples):
        pairs = zip(samples, endings, strict=True)
        counts["episode/masked"] = sum(
            sample.status.failed and not sample.is_penalised and ending is not Ending.GRADING_FAILURE
            for sample, ending in pairs
        )
    return {name: count / len(samples) for name, count in counts.items()}


def grammar_shares(turns: list[dict[str, Any]]) -> Metrics:
    """Return the shares of these turns' tokens that a grammar has constrained and forced; nothing without a grammar."""
    names = ("constrained", "forced") if any("constrained" in turn for turn in turns) else ()
    tokens = sum(turn["tokens"] for turn in turns)
    return {f"episode/{name}": sum(turn.get(name, 0) for turn in turns) / tokens for name in names}


def _correctness(right: np.ndarray) -> Metrics:
    return {
        "reward/pass_rate": float(np.mean(right)),  # over prompts, however many samples adaptive rounds drew for each
        "groups/all_correct": float(np.mean(right == 1)),
        "groups/all_wrong": float(np.mean(right == 0)),
        "groups/mixed": float(np.mean((right > 0) & (right < 1))),
    }


def gradient_metrics(recipe: Recipe, kept: SelectedSamples) -> Metrics:
    """Return the tokens of the samples that have a gradient, each with its prompt. Unlike tokens/pass, they depend on
    neither shared prompts nor samples that are computed only for a metric."""
    lengths = kept.lengths[kept.has_advantage] if skips_zero_advantage(recipe) else kept.lengths
    return {"tokens/gradient": int((lengths - 1).sum())}


def update_metrics(
    recipe: Recipe, updates: list[Update], ranks: Ranks | None = None, max_norm: float = math.inf
) -> Metrics:
    """Return entropy, KL, ratios and gradient norms of a step's updates. Collective.

    Policy values are those before each update. updates/refused counts updates that changed no weights: their gradient
    norm wasn't finite, or not below `max_norm`. If all samples of a step were filtered out, there is no update: the
    step counts as skipped and changes no weights.
    """
    if not updates:
        return {"updates/count": 0, "updates/skipped": 1}
    sums = Sums(ranks)
    for update in updates:
        _add_update(sums, recipe, update)
    sums.reduce()
    metrics: Metrics = {
        "updates/count": len(updates),
        "updates/skipped": 0,
        "updates/refused": sum(not update.grad_norm < max_norm for update in updates),
        "optim/lr": updates[-1].lr,
    }
    for name in ("loss", "grad_norm"):
        if finite := [value for update in updates if math.isfinite(value := getattr(update, name))]:
            metrics[f"optim/{name}"] = float(np.mean(finite))
    if norms := [norm for update in updates if math.isfinite(norm := update.grad_norm)]:
        metrics["optim/grad_norm_max"] = max(norms)
    is_stuck = all(update.lr and update.grad_norm == 0 for update in updates)
    if is_stuck and "has_advantage" in sums and sums.total("has_advantage"):
        metrics["alarms/zero_gradient"] = 1
    if "ratio" in sums:
        metrics["ratio/mean"], metrics["ratio/max"] = sums.mean("ratio"), sums.max("ratio")
    if recipe.needs_critic:
        for name in ("value_loss", "value_grad_norm"):
            metrics[f"critic/{name}"] = float(np.mean([getattr(update, name) for update in updates]))
        spread = sums.variance("returns")  # if all returns agree, there is nothing to explain
        explained = 1 - sums.variance("residuals") / spread if spread > 0 else 0.0
        metrics["critic/explained_variance"] = explained
    if recipe.kl_target:
        metrics["policy/kl_coef"] = recipe.kl_coef
    if "entropy" in sums:
        metrics["policy/entropy"] = sums.mean("entropy")
    if loads := [one.expert_load for one in updates if one.expert_load is not None and one.expert_load.any()]:
        load = torch.stack(loads).sum(0)
        metrics["experts/busiest"] = float((load.amax(1) / load.mean(1)).mean())  # 1 if all get equally many tokens
        metrics["experts/idle"] = float((load == 0).double().mean())
    of_mismatch = ("mismatch/correction", "mismatch/top_mass")
    for name in ("ratio/clipped_low", "ratio/clipped_high", "policy/kl_k1", "policy/kl_k3", *of_mismatch):
        if name in sums:
            metrics[name] = sums.mean(name)
    return metrics


def _add_update(sums: Sums, recipe: Recipe, update: Update) -> None:
    batch = update.minibatch.batch
    response = (batch.mask > 0).nonzero().flatten()
    old = update.logprobs if batch.old_logprobs is None else batch.old_logprobs
    drawn = (batch.drawn_mask > 0).nonzero().flatten()
    sums.add("entropy", update.entropy[drawn])
    sums.add("has_advantage", batch.advantages[response] != 0)
    if recipe.off_policy_fields:
        log_ratio = torch.where(batch.mask > 0, update.logprobs - old, 0.0)
        if recipe.ratio.startswith("sequence"):
            log_ratio = sequence_mean(log_ratio, batch.mask, batch.sequence_of_token)
        sums.add("ratio", log_ratio[response].clamp(max=LOG_RATIO_LIMIT).exp())
        if set(CLIP_BOUNDS) & set(CLIP_RULES[recipe.clip].fields):  # a soft gate has no bound to count tokens beyond
            given = (update.logprobs, old, batch.advantages, batch.mask, batch.sequence_of_token)
            for name, clipped in zip(("low", "high"), clipped_tokens(recipe, *given), strict=True):
                sums.add(f"ratio/clipped_{name}", clipped[response])
    if batch.ref_logprobs is not None:
        taught = drawn if batch.has_teacher is None else drawn[batch.has_teacher[drawn] > 0]
        for estimator in ("k1", "k3"):
            kl = kl_estimate(estimator, update.logprobs[taught].double(), batch.ref_logprobs[taught].double())
            sums.add(f"policy/kl_{estimator}", kl)
    if recipe.needs_critic:
        assert batch.returns is not None and batch.values is not None
        returns, values = batch.returns[response].double(), batch.values[response].double()
        sums.add("returns", returns)
        sums.add("residuals", returns - values)
    if recipe.corrects_mismatch and batch.correction is not None:
        sums.add("mismatch/correction", batch.correction[drawn])
    if batch.top_rows is not None and batch.top_logprobs is not None:
        parts = batch.top_rows[drawn].split(2**14)  # a copy of all rows could take gigabytes
        sums.add("mismatch/top_mass", torch.cat([batch.top_logprobs[rows].exp_().sum(1) for rows in parts]))


def evaluation_metrics(groups: list[SampleGroup], configured: int = 1) -> Metrics:
    """Return avg@k, pass@k, maj@k and the mean score, with k samples a problem; for several sets also each set's.

    The values over several sets are means over the sets, and the counts are sums. `configured`: the number of sets,
    including any without prompts.
    """
    sets: dict[str, list[SampleGroup]] = {}
    for group in groups:
        sets.setdefault(group.prompt.source, []).append(group)
    estimates = {name: _set_estimates(members) for name, members in sets.items()}
    of_sets = {name: _set_metrics(members) for name, members in sets.items()}
    overall = _accuracy_metrics(mean_estimates([*estimates.values()])) | _over_sets([*of_sets.values()])
    metrics = {f"eval/{name}": value for name, value in overall.items()}
    metrics |= {f"eval/{name}": value for name, value in split_metrics(groups).items()}
    samples = [sample for group in groups for sample in group.samples]
    if any(sample.episode for sample in samples):
        metrics |= {
            f"eval/{name}": value for name, value in (_ending_shares(samples) | _logged_by_episodes(samples)).items()
        }
    if max(len(sets), configured) > 1:
        for name in sets:
            of_set = _accuracy_metrics(estimates[name]) | of_sets[name]
            metrics |= {f"eval/{name}/{metric}": value for metric, value in of_set.items()}
    return {name: value if isinstance(value, int) else float(value) for name, value in metrics.items()}


def _set_estimates(groups: list[SampleGroup]) -> Estimates:
    problems = [group.samples for group in groups if group.has_correctness]
    return set_estimates(problems, [len(problems[0])]) if problems else {}


def _accuracy_metrics(estimates: Estimates) -> Metrics:
    metrics = Metrics()
    for name, estimate in estimates.items():
        metrics |= estimate.as_metrics(name)
    return metrics


def _set_metrics(groups: list[SampleGroup]) -> Metrics:
    samples = [sample for group in groups for sample in group.samples]
    counts = left_out_counts(groups)
    return {
        **score_metrics(groups),
        "prompts": len(groups),
        "response_length": float(np.mean([len(sample.response_ids) for sample in samples])),
        "truncated": float(np.mean([sample.truncated for sample in samples])),
        "undecided": sum(counts.values()) / len(samples),
        **counts,
    }


def _over_sets(of_sets: list[Metrics]) -> Metrics:
    """Return the sum of each count, and the mean of each other metric. The score needs that of every set."""
    metrics = Metrics()
    for name in dict.fromkeys(name for of_set in of_sets for name in of_set):
        values = [of_set[name] for of_set in of_sets if name in of_set]
        if name in ("prompts", MISSING, ABSTENTIONS):
            metrics[name] = sum(values)
        elif name != "score" or len(values) == len(of_sets):
            metrics[name] = float(np.mean(values))
    return metrics
