"""Small wrongs done to `megarl.algorithms` and its ops, each of which a comparison with the definitions must notice.

`python tests/algorithms/mutations.py` prints the list with the first case that caught each.
"""

import contextlib
import importlib
import random
import re
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from test_reference import Case, cases, check, difference

MEGARL = Path(__file__).parents[2] / "megarl"
WORD = re.compile(r"[a-z]\w+")


@dataclass(frozen=True)
class Mutation:
    name: str
    file: str
    old: str  # occurs once in the file
    new: str


MUTATIONS = [
    # which samples count
    Mutation(
        "rewards always 0/1",
        "credit.py",
        "recipe.wrong_reward + score.double() * (1 - recipe.wrong_reward)",
        "score.double()",
    ),
    Mutation(
        "rewards always ±1",
        "credit.py",
        "recipe.wrong_reward + score.double() * (1 - recipe.wrong_reward)",
        "2 * score.double() - 1",
    ),
    Mutation(
        "0/1 and ±1 swapped",
        "credit.py",
        "recipe.wrong_reward + score.double() * (1 - recipe.wrong_reward)",
        "-1 - recipe.wrong_reward + score.double() * (2 + recipe.wrong_reward)",
    ),
    Mutation("Reinforce recipes with 0/1", "definitions.py", '{"wrong_reward": -1.0}', '{"wrong_reward": 0.0}'),
    Mutation("DAPO with 0/1", "definitions.py", 'name="dapo",\n        **_PM1,', 'name="dapo",'),
    Mutation("remove and zero swapped", "credit.py", 'if recipe.dropped == "remove"', 'if recipe.dropped == "zero"'),
    Mutation("minimal_rl removes", "definitions.py", '"dropped": "zero"', '"dropped": "remove"'),
    Mutation(
        "dropped samples keep their advantage", "credit.py", "torch.where(trained, advantages, 0.0)", "advantages"
    ),
    Mutation(
        "all_wrong drops all-correct groups", "credit.py", "(correct_count == 0)", "(correct_count == valid_count)"
    ),
    Mutation(
        "all_correct drops all-wrong groups", "credit.py", "(correct_count == valid_count)", "(correct_count == 0)"
    ),
    Mutation(
        "all_wrong and all_correct swapped",
        "credit.py",
        "correct_count = groups.sum(correct)",
        "correct_count = groups.sum(~correct)",
    ),
    Mutation(
        "group filter both drops all-wrong only", "credit.py", 'in ("all_correct", "both")', 'in ("all_correct",)'
    ),
    Mutation("positive keeps the wrong", "credit.py", '"sample_filter": ~correct &', '"sample_filter": correct &'),
    Mutation("invalid samples take part in statistics", "credit.py", "values.double() * self.valid", "values.double()"),
    Mutation(
        "overlong=mask ignored",
        "credit.py",
        'return recipe.overlong == "mask" and sample.truncated',
        "return False",
    ),
    Mutation(
        "masked samples leave the statistics",
        "credit.py",
        "Groups(prompt_ids, valid)",
        "Groups(prompt_ids, valid & ~masked)",
    ),
    Mutation("masked samples count with advantage 0", "credit.py", "else valid & ~masked", "else valid"),
    Mutation(
        "soft penalty starts at the limit",
        "credit.py",
        "(limit - ramp - lengths.double())",
        "(limit - lengths.double())",
    ),
    Mutation("soft penalty without a floor", "credit.py", ".clamp(-1, 0)", ".clamp(max=0)"),
    Mutation(
        "soft penalty as a bonus",
        "credit.py",
        "(limit - ramp - lengths.double()) / ramp",
        "-(limit - ramp - lengths.double()) / ramp",
    ),
    # advantages
    Mutation(
        "group_std: ddof flipped",
        "credit.py",
        "self.sum(torch.ones_like(values)) - ddof",
        "self.sum(torch.ones_like(values)) - (1 - ddof)",
    ),
    Mutation("batch std: ddof flipped", "credit.py", "(total - ddof)", "(total - (1 - ddof))"),
    Mutation(
        "ddof 0 by default", "fields.py", "std_ddof: Literal[0, 1] = Field(1", "std_ddof: Literal[0, 1] = Field(0"
    ),
    Mutation(
        "group_std without eps",
        "credit.py",
        "(groups.std(rewards, recipe.std_ddof) + recipe.scale_eps)",
        "groups.std(rewards, recipe.std_ddof).clamp(min=1e-12)",
    ),
    Mutation(
        "group_std over kept instead of valid",
        "credit.py",
        "(groups.std(rewards",
        "(Groups(groups.index, trained).std(rewards",
    ),
    Mutation(
        "mean over kept instead of valid",
        "credit.py",
        '"mean":\n        return groups.mean(rewards)',
        '"mean":\n        return Groups(groups.index, trained).mean(rewards)',
    ),
    Mutation("mean dropped", "credit.py", 'recipe.baseline == "mean"', 'recipe.baseline == "no"'),
    Mutation("leave_one_out divides by n", "credit.py", "other_count.clamp(min=1)", "(other_count + 1)"),
    Mutation("leave_one_out counts itself", "credit.py", "(self.sum(values) - values)", "self.sum(values)"),
    Mutation("leave_one_out: alone, the reward stays", "credit.py", "alone=rewards", "alone=0.0"),
    Mutation(
        "length_mean without lengths",
        "credit.py",
        'groups.mean(rewards, _require(token_counts, "lengths"))',
        "groups.mean(rewards)",
    ),
    Mutation(
        "pool_mean of the group only",
        "credit.py",
        "groups.mean(scores) if pool_rewards is None else pool_rewards",
        "groups.mean(scores)",
    ),
    Mutation(
        "pool_mean in 0/1",
        "credit.py",
        "_to_reward(recipe, groups.mean(scores) if pool_rewards is None else pool_rewards)",
        "groups.mean(scores) if pool_rewards is None else pool_rewards",
    ),
    Mutation(
        "pool without the unused samples", "credit.py", "for sample in group.drawn if", "for sample in group.samples if"
    ),
    Mutation("greedy without the samples' penalties", "credit.py", " + groups.mean_of_others(penalty, alone=0.0)", ""),
    Mutation("greedy with a sample's own penalty", "credit.py", "mean_of_others(penalty, alone=0.0)", "mean(penalty)"),
    Mutation(
        "kl_in: of the engine's policy, though corrected",
        "tokens.py",
        "old_logprobs if recipe.corrects_mismatch else sampled_logprobs",
        "sampled_logprobs",
    ),
    Mutation(
        "greedy in 0/1",
        "credit.py",
        '_to_reward(recipe, _require(greedy_rewards, "greedy_rewards"))',
        '_require(greedy_rewards, "greedy_rewards")',
    ),
    Mutation("batch_token_mean over valid instead of kept", "credit.py", "* trained, ddof=0", "* groups.valid, ddof=0"),
    Mutation(
        "batch_token_mean without lengths",
        "credit.py",
        '_mean_and_std(rewards, _require(token_counts, "lengths") * trained',
        "_mean_and_std(rewards, trained.double()",
    ),
    Mutation(
        "batch_std over valid instead of kept",
        "credit.py",
        "weights = trained.double() if",
        "weights = groups.valid.double() if",
    ),
    Mutation("batch_std by tokens", "credit.py", 'trained.double() if recipe.scale == "batch_std" else ', ""),
    Mutation(
        "batch_token_std by samples", "credit.py", 'if recipe.scale == "batch_std" else', 'if recipe.scale != "no" else'
    ),
    Mutation(
        "batch_std of rewards, not advantages",
        "credit.py",
        "_mean_and_std(advantages, weights",
        "_mean_and_std(rewards, weights",
    ),
    Mutation(
        "group_mean divides by the deviation",
        "credit.py",
        "(groups.mean(rewards.abs()) + recipe.scale_eps)",
        "(groups.std(rewards, recipe.std_ddof) + recipe.scale_eps)",
    ),
    Mutation("DPO: chosen and rejected swapped", "credit.py", "= 1.0, -1.0", "= -1.0, 1.0"),
    Mutation(
        "DPO: last instead of first correct", "credit.py", "labels[correct_members[0]]", "labels[correct_members[-1]]"
    ),
    # the objective
    Mutation(
        "ppo: bad samples clipped above, too",
        "ops/rules.py",
        "above = good & (ratio > 1 + high)",
        "above = ratio > 1 + high",
    ),
    Mutation(
        "ppo: good samples clipped below, too",
        "ops/rules.py",
        "below = bad & (ratio < 1 - low)",
        "below = ratio < 1 - low",
    ),
    Mutation(
        "ppo: upper edge at clip_low",
        "ops/rules.py",
        "above = good & (ratio > 1 + high)",
        "above = good & (ratio > 1 + low)",
    ),
    Mutation(
        "ppo: lower edge at clip_high",
        "ops/rules.py",
        "below = bad & (ratio < 1 - low)",
        "below = bad & (ratio < 1 - high)",
    ),
    Mutation("ppo: no upper clip", "ops/rules.py", "above = good & (ratio > 1 + high)", "above = never"),
    Mutation("ppo: no lower clip", "ops/rules.py", "below = bad & (ratio < 1 - low)", "below = never"),
    Mutation(
        "ppo: held at the wrong height above",
        "ops/rules.py",
        "xp.where(above, (1 + high) * advantage",
        "xp.where(above, (1 + low) * advantage",
    ),
    Mutation(
        "ppo: held at the wrong height below",
        "ops/rules.py",
        "xp.where(below, (1 - low) * advantage",
        "xp.where(below, (1 - high) * advantage",
    ),
    Mutation(
        "ppo: the gradient is not clipped",
        "ops/rules.py",
        "xp.where(below | above, 0.0, by_ratio), below",
        "by_ratio, below",
    ),
    Mutation("the ratio's derivative forgets the ratio", "ops/rules.py", "0.0, ratio * advantage)", "0.0, advantage)"),
    Mutation(
        "clip-higher dropped from RAFT++", "definitions.py", 'positive", **_PPO, clip_high=0.28', 'positive", **_PPO'
    ),
    Mutation("dual clip dropped", "ops/rules.py", "if DUAL:", "if False:"),
    Mutation("dual clip: of small ratios", "ops/rules.py", "bad & (ratio > dual_clip)", "bad & (ratio < dual_clip)"),
    Mutation(
        "dual clip for positive advantages", "ops/rules.py", "bad & (ratio > dual_clip)", "good & (ratio > dual_clip)"
    ),
    Mutation("dual clip: the gradient goes on", "ops/rules.py", "above = above | far", "above = above"),
    Mutation("dual clip at 4 in minimal_rl", "definitions.py", '"dual_clip": 3.0', '"dual_clip": 4.0'),
    Mutation(
        "cispo: ratio not detached",
        "ops/rules.py",
        "return weight * logprob, weight, advantage * 0.0, (good",
        "return weight * logprob, weight, weight * logprob, (good",
    ),
    Mutation(
        "cispo: cap at high, not 1 + high",
        "ops/rules.py",
        "xp.where(above, 1 + high, xp",
        "xp.where(above, high, xp",
    ),
    Mutation("cispo: clipped below by default", "clips.py", "(1.0, 0.2)", "(0.2, 0.2)"),
    Mutation("a sequence's ratio: clipped like a token's by default", "clips.py", "(3e-4, 4e-4)", "(0.2, 0.2)"),
    Mutation("gmpo: clipped less by default", "clips.py", "(0.4, 0.4)", "(0.5, 0.4)"),
    Mutation("dppo: clipped less by default", "clips.py", "(0.15, 0.15)", "(0.2, 0.15)"),
    Mutation("dppo_kl: clipped less by default", "clips.py", "(0.05, 0.05)", "(0.1, 0.05)"),
    Mutation("cispo: not clipped below", "ops/rules.py", "xp.where(below, 1 - low, ratio)", "ratio"),
    Mutation("dppo_kl: divergence the other way round", "ops/rules.py", "(1 - before) * others", "(1 - now) * others"),
    Mutation(
        "dppo_kl: without the other tokens",
        "ops/rules.py",
        "(1 - before) * others - before * log_ratio",
        "-before * log_ratio",
    ),
    Mutation("off-policy responses: good ones too", "loss.py", "(advantages < 0) & (drift", "(drift"),
    Mutation(
        "off-policy responses: more likely ones",
        "loss.py",
        "sequence_mean(sampled_logprobs - logprobs.detach()",
        "sequence_mean(logprobs.detach() - sampled_logprobs",
    ),
    Mutation("KL in the reward in the loss, too", "loss.py", 'recipe.kl_in == "loss" and', "True and"),
    Mutation(
        "KL in the reward behind the scale",
        "fields.py",
        'or self.kl_in == "reward" and self.scale == "batch_token_std"',
        "",
    ),
    Mutation(
        "KL in the reward as a bonus",
        "tokens.py",
        "(ref_logprobs - own_logprobs)",
        "(own_logprobs - ref_logprobs)",
    ),
    Mutation("a token answers for those before it", "tokens.py", "running[last] - running + exact", "running"),
    Mutation(
        "a token doesn't answer for itself", "tokens.py", "running[last] - running + exact", "running[last] - running"
    ),
    Mutation(
        "kl_in: reward and advantage swapped",
        "tokens.py",
        'if recipe.kl_in == "reward" else',
        'if recipe.kl_in != "reward" else',
    ),
    Mutation("tokens of least entropy", "tokens.py", "entropy >= least", "entropy <= least"),
    Mutation("entropy_share rounded down", "tokens.py", "math.ceil", "math.floor"),
    Mutation(
        "covariance around nothing",
        "tokens.py",
        '(advantages - sums.mean("advantage"))',
        "advantages",
    ),
    Mutation("covariance without its log-prob", "tokens.py", '(logprobs - sums.mean("logprob")) * ', ""),
    Mutation("a covariance of zero costs, too", "tokens.py", "(covariance > 0) & ", ""),
    Mutation("tokens of little covariance", "tokens.py", "covariance >= _largest", "covariance <= _largest"),
    Mutation(
        "covariance clip: they alone are learned from",
        "tokens.py",
        "ranks), 0.0, advantages)",
        "ranks), advantages, 0.0)",
    ),
    Mutation(
        "covariance clip: with the share of the proximal term",
        "tokens.py",
        "_costly(covariance, mask, recipe.covariance_clip, ranks)",
        "_costly(covariance, mask, recipe.proximal_share, ranks)",
    ),
    Mutation(
        "the shortest answer is punished", "credit.py", "(values - minimum) / span", "1 - (values - minimum) / span"
    ),
    Mutation("long wrong answers are punished", "credit.py", "double(), correct)", "double(), valid)"),
    Mutation("advantages clipped before their weight", "credit.py", "recipe.reward_coef * advantages", "advantages"),
    Mutation(
        "advantages clipped above only",
        "credit.py",
        "clamp(-recipe.advantage_clip, recipe.advantage_clip)",
        "clamp(max=recipe.advantage_clip)",
    ),
    Mutation("ScaleRL capped at 6", "definitions.py", "clip_high=4.0", "clip_high=5.0"),
    Mutation(
        "ScaleRL against the trainer's old policy",
        "definitions.py",
        'old_policy="rollout",\n        clip="cispo"',
        'clip="cispo"',
    ),
    Mutation(
        "dppo against the trainer's old policy",
        "definitions.py",
        'old_policy="rollout",\n        clip="dppo_tv"',
        'clip="dppo_tv"',
    ),
    Mutation(
        "dppo divides by the deviation",
        "definitions.py",
        'name="dppo",\n        baseline="mean"',
        'name="dppo",\n        **_GRPO',
    ),
    Mutation(
        "dppo: ratio not detached",
        "ops/rules.py",
        "return weight * logprob, weight, advantage * 0.0, below",
        "return weight * logprob, weight, weight * logprob, below",
    ),
    Mutation("dppo: ratio not truncated", "ops/rules.py", "xp.where(ratio > ratio_cap, ratio_cap, ratio)", "ratio"),
    Mutation("dppo: thresholds swapped", "ops/rules.py", "(moved < -low)", "(moved < -high)"),
    Mutation(
        "dppo: masked against the advantage",
        "ops/rules.py",
        "above = good & (moved > high)",
        "above = bad & (moved > high)",
    ),
    Mutation("dppo: held tokens still learn", "ops/rules.py", "xp.where(below | above, 0.0, weight)", "weight"),
    Mutation(
        "token_log: sides swapped",
        "loss.py",
        "torch.where(advantages > 0, clipped_above, clipped_below)",
        "torch.where(advantages > 0, clipped_below, clipped_above)",
    ),
    Mutation(
        "token_log: clip dropped", "loss.py", "torch.where(advantages > 0, clipped_above, clipped_below)", "log_ratio"
    ),
    Mutation("sapo: temperatures swapped", "ops/rules.py", "tau = xp.where(good,", "tau = xp.where(bad,"),
    Mutation(
        "sapo: no temperature in the gate", "ops/rules.py", "xp.sigmoid(tau * (ratio - 1))", "xp.sigmoid(ratio - 1)"
    ),
    Mutation("sapo: gate not normalised", "ops/rules.py", "return 4 / tau * gate", "return gate"),
    Mutation("sapo: the gate's slope", "ops/rules.py", "gate * (1 - gate) * by_ratio", "gate * by_ratio"),
    Mutation(
        "sequence ratio: sum instead of mean",
        "loss.py",
        "log_ratio = sequence_mean(log_ratio, mask, sequence)",
        "log_ratio = sequence_sum(log_ratio * mask, sequence)",
    ),
    Mutation(
        "sequence ratio by token",
        "loss.py",
        "log_ratio = sequence_mean(log_ratio, mask, sequence)",
        "log_ratio = log_ratio",
    ),
    Mutation(
        "sequence_token: the gradient of all",
        "loss.py",
        "sequence_mean(log_ratio.detach(), mask, sequence) + (log_ratio - log_ratio.detach())",
        "sequence_mean(log_ratio, mask, sequence)",
    ),
    Mutation(
        "sequence_token: both gradients",
        "loss.py",
        "sequence_mean(log_ratio.detach(), mask, sequence) +",
        "sequence_mean(log_ratio, mask, sequence) +",
    ),
    Mutation(
        "ratio upside down",
        "loss.py",
        "log_ratio = logprobs - old_logprobs",
        "log_ratio = old_logprobs - logprobs",
    ),
    Mutation(
        "old log-probs not detached",
        "loss.py",
        "old_logprobs=old_policy_logprobs.reshape(-1).detach()",
        "old_logprobs=old_policy_logprobs.reshape(-1)",
    ),
    Mutation(
        "old_policy=rollout ignored",
        "loss.py",
        'rollout_logprobs if recipe.old_policy == "rollout" else old_logprobs',
        "old_logprobs",
    ),
    Mutation("log-ratios not limited", "ops/rules.py", "LOG_RATIO_LIMIT = 20.0", "LOG_RATIO_LIMIT = 40.0"),
    Mutation("objective minimised", "ops/reference.py", "scale = -weights if", "scale = weights if"),
    # the clip rules under autograd
    Mutation("autograd: no ratio is a ratio", "clips.py", 'logprobs if r.ratio == "none" else ', ""),
    Mutation("autograd ppo: no lower clip", "clips.py", ".masked_fill(below, 1 - r.clip_low)", ""),
    Mutation("autograd ppo: no dual clip", "clips.py", "(r.dual_clip or math.inf)", "math.inf"),
    Mutation("autograd cispo: not detached", "clips.py", "learns = log_ratio.detach()", "learns = log_ratio"),
    Mutation("autograd sapo: temperatures swapped", "clips.py", "fill(advantages > 0", "fill(advantages < 0"),
    Mutation("autograd dppo: not truncated", "clips.py", ".clamp(max=r.ratio_cap)", ""),
    Mutation("autograd dppo_kl: as dppo_tv", "clips.py", 'r.clip == "dppo_kl"', "False"),
    # mismatch of rollout and trainer
    Mutation("mismatch weights not applied", "ops/reference.py", "-weights * correction", "-weights"),
    Mutation(
        "mismatch weights on KL, too",
        "ops/reference.py",
        "loss, by_logprob = loss + rule.kl_coef * kl * weights,",
        "loss, by_logprob = loss + rule.kl_coef * kl * weights * (1 if correction is None else correction),",
    ),
    Mutation(
        "mismatch upside down",
        "mismatch.py",
        '(old_logprobs - rollout_logprobs) * mask\n    if recipe.mismatch == "seq_tis"',
        '(rollout_logprobs - old_logprobs) * mask\n    if recipe.mismatch == "seq_tis"',
    ),
    Mutation("tis: not truncated", "mismatch.py", "ratio.clamp(max=recipe.mismatch_high)", "ratio"),
    Mutation(
        "tis: truncated below, too",
        "mismatch.py",
        "ratio.clamp(max=recipe.mismatch_high)",
        "ratio.clamp(recipe.mismatch_low, recipe.mismatch_high)",
    ),
    Mutation("seq_tis by token", "mismatch.py", 'recipe.mismatch == "seq_tis"', 'recipe.mismatch == "no"'),
    Mutation(
        "icepop without bounds",
        "mismatch.py",
        "ratio * _inside(ratio, recipe.mismatch_low, recipe.mismatch_high)",
        "ratio",
    ),
    Mutation("icepop without ratio", "mismatch.py", "return ratio * _inside", "return _inside"),
    Mutation("nothing too low", "mismatch.py", "((ratio >= low) & (ratio <= high))", "(ratio <= high)"),
    Mutation("nothing too high", "mismatch.py", "((ratio >= low) & (ratio <= high))", "(ratio >= low)"),
    Mutation(
        "geometric rejection by sum",
        "mismatch.py",
        "log_ratio = sequence_mean(log_ratio, mask, sequence)",
        "log_ratio = sequence_sum(log_ratio, sequence)",
    ),
    Mutation("rejection: kinds swapped", "mismatch.py", 'rejection == "sequence"', 'rejection == "geometric"'),
    Mutation(
        "rejection within the bounds of the weights",
        "mismatch.py",
        "recipe.rejection_low, recipe.rejection_high",
        "recipe.mismatch_low, recipe.mismatch_high",
    ),
    Mutation(
        "rejected responses lose their gradient alone",
        "loss.py",
        "flat_mask = accepted(recipe, *mismatch_inputs)",
        "correction = accepted(recipe, *mismatch_inputs) * correction",
    ),
    Mutation(
        "nothing rejected",
        "loss.py",
        "accepted(recipe, *mismatch_inputs)",
        "flat_mask",
    ),
    Mutation("geometric rejection with the bounds of a sum", "fields.py", "(0.999, 1.001)", "(0.5, 2.0)"),
    Mutation("icepop rejects from 2 on", "fields.py", "(0.5, 5.0)", "(0.5, 2.0)"),
    # aggregation
    Mutation(
        "token_mean as seq_mean_token_sum",
        "loss.py",
        'recipe.aggregation == "token_mean"',
        'recipe.aggregation == "no"',
    ),
    Mutation(
        "seq_mean_token_mean as token_mean",
        "loss.py",
        'recipe.aggregation == "token_mean"',
        'recipe.aggregation in ("token_mean", "seq_mean_token_mean")',
    ),
    Mutation(
        "seq_mean_token_mean as seq_mean_token_sum",
        "loss.py",
        "weights = weights / lengths",
        "pass",
    ),
    Mutation(
        "seq_mean_token_sum as token_mean",
        "loss.py",
        'recipe.aggregation == "token_mean"',
        'recipe.aggregation in ("token_mean", "seq_mean_token_sum")',
    ),
    Mutation(
        "seq_mean_token_sum_norm as seq_mean_token_sum",
        "loss.py",
        "weights = weights / max_response_tokens",
        "pass",
    ),
    Mutation(
        "seq_mean_token_sum_norm as seq_mean_token_mean",
        "loss.py",
        'recipe.aggregation == "seq_mean_token_mean"',
        'recipe.aggregation in ("seq_mean_token_mean", "seq_mean_token_sum_norm")',
    ),
    Mutation(
        "prompt_mean_token_mean as seq_mean_token_mean",
        "loss.py",
        "weights = 1 / prompt_count / sequence_sum(tokens.double(), prompt_index)",
        "weights = 1 / max(int(nonempty.sum()), 1) / lengths",
    ),
    Mutation(
        "prompt_mean_token_mean: sums within prompts",
        "loss.py",
        "weights = 1 / prompt_count / sequence_sum(tokens.double(), prompt_index).clamp(min=1)",
        "weights = torch.full_like(lengths, 1 / prompt_count)",
    ),
    Mutation(
        "MaxRL averages a response",
        "definitions.py",
        'scale="group_mean", aggregation="seq_mean_token_sum"',
        'scale="group_mean"',
    ),
    Mutation("empty prompts counted", "loss.py", "prompts[nonempty].unique()", "prompts.unique()"),
    Mutation("empty sequences counted", "loss.py", "max(int(nonempty.sum()), 1)", "len(nonempty)"),
    Mutation(
        "token_mean by default", "fields.py", '"seq_mean_token_mean",\n        desc', '"token_mean",\n        desc'
    ),
    Mutation(
        "minimal_rl by sequence",
        "definitions.py",
        '"minimal_rl": {\n        "aggregation": "token_mean"',
        '"minimal_rl": {\n        "aggregation": "seq_mean_token_mean"',
    ),
    # regularisers
    Mutation("GRPO with a KL by its text", "definitions.py", "**_GRPO, **_PPO)", "**_GRPO, **_PPO, kl_coef=0.001)"),
    Mutation("minimal_rl: GRPO without a KL", "definitions.py", '"raft_pp", "grpo", ', '"raft_pp", '),
    Mutation("minimal_rl: PPO with a KL", "definitions.py", '"raft_pp", "grpo", ', '"raft_pp", "grpo", "ppo", '),
    Mutation(
        "minimal_rl: a KL for all",
        "definitions.py",
        '"entropy_coef": 0.001,',
        '"entropy_coef": 0.001, "kl_coef": 0.001,',
    ),
    Mutation(
        "KL the other way round",
        "ops/rules.py",
        "log_ratio = logprob - ref_logprob",
        "log_ratio = ref_logprob - logprob",
    ),
    Mutation("KL as a bonus", "ops/reference.py", "loss + rule.kl_coef", "loss - rule.kl_coef"),
    Mutation("KL's gradient as a bonus", "ops/reference.py", "by_logprob + rule.kl_coef", "by_logprob - rule.kl_coef"),
    Mutation(
        "k1 with its own gradient", "ops/rules.py", "return log_ratio, log_ratio", "return log_ratio, 1 + log_ratio * 0"
    ),
    Mutation(
        "k2 without the half", "ops/rules.py", "return 0.5 * log_ratio * log_ratio", "return log_ratio * log_ratio"
    ),
    Mutation(
        "k2's gradient doubled",
        "ops/rules.py",
        "log_ratio * log_ratio, log_ratio",
        "log_ratio * log_ratio, 2 * log_ratio",
    ),
    Mutation(
        "k3_ratio: not weighed",
        "loss.py",
        "(ratio * kl * weights)",
        "(kl * weights)",
    ),
    Mutation(
        "k3_ratio: not to the policy that sampled",
        "loss.py",
        "LOG_RATIO_LIMIT).exp() * (1 if correction is None else correction)",
        "LOG_RATIO_LIMIT).exp()",
    ),
    Mutation(
        "k3_ratio: weighed by a constant",
        "loss.py",
        "log_ratio.clamp(max=LOG_RATIO_LIMIT).exp()",
        "log_ratio.clamp(max=LOG_RATIO_LIMIT).exp().detach()",
    ),
    Mutation("k3: sign of the log-ratio", "ops/rules.py", "series, ratio - inverse - 1", "series, ratio + inverse - 1"),
    Mutation("k3: log-ratio upside down", "ops/rules.py", "inverse = -log_ratio\n", "inverse = log_ratio\n"),
    Mutation("k3: gradient's sign", "ops/rules.py", "xp.where(held, 0.0, 1 - ratio)", "xp.where(held, 0.0, ratio - 1)"),
    Mutation(
        "k3: not clamped",
        "ops/rules.py",
        "xp.where(held, log_ratio_limit, inverse)",
        "inverse",
    ),
    Mutation("k3: a slope beyond the clamp", "ops/rules.py", "xp.where(held, 0.0, 1 - ratio)", "1 - ratio"),
    Mutation(
        "k3: no slope far above the reference",
        "ops/rules.py",
        "xp.where(held, 0.0, 1 - ratio)",
        "xp.where(held | (inverse < -log_ratio_limit), 0.0, 1 - ratio)",
    ),
    Mutation(
        "k3: clamped far above the reference",
        "ops/rules.py",
        "series, ratio - inverse - 1",
        "series, ratio - xp.where(inverse < -log_ratio_limit, -log_ratio_limit, inverse) - 1",
    ),
    Mutation("entropy punished", "ops/reference.py", "loss - rule.entropy_coef", "loss + rule.entropy_coef"),
    Mutation("entropy's gradient punishes", "ops/epilogue.py", "else -rule.entropy_coef", "else rule.entropy_coef"),
    Mutation("proximal term without the half", "loss.py", "0.5 * log_ratios**2", "log_ratios**2"),
    Mutation("proximal term as a bonus", "loss.py", "total + recipe.proximal_coef", "total - recipe.proximal_coef"),
    Mutation(
        "proximal: size and square swapped",
        "loss.py",
        "log_ratios.abs() if recipe.proximal ==",
        "log_ratios.abs() if recipe.proximal !=",
    ),
    Mutation("proximal: all tokens held", "loss.py", "tokens.weights * tokens.held", "tokens.weights"),
    Mutation(
        "proximal: the others held", "loss.py", "tokens.weights * tokens.held", "tokens.weights * (1 - tokens.held)"
    ),
    Mutation(
        "proximal: mean over a sequence, not sum",
        "loss.py",
        "log_ratio = sequence_sum(log_ratio * tokens.mask",
        "log_ratio = sequence_mean(log_ratio, tokens.mask",
    ),
    Mutation(
        "proximal: a square for every token",
        "loss.py",
        "weights / sequence_sum(tokens.mask, tokens.sequence).clamp(min=1)",
        "weights",
    ),
    Mutation(
        "proximal: levels swapped", "loss.py", 'recipe.proximal_level == "sequence"', 'recipe.proximal_level == "token"'
    ),
    Mutation("kl_target: away from it", "loss.py", "kl / recipe.kl_target - 1", "1 - kl / recipe.kl_target"),
    Mutation(
        "kl_target: no bound above",
        "loss.py",
        "min(max(kl / recipe.kl_target - 1, -0.2), 0.2)",
        "max(kl / recipe.kl_target - 1, -0.2)",
    ),
    Mutation(
        "kl_target: no bound below", "loss.py", "max(kl / recipe.kl_target - 1, -0.2)", "(kl / recipe.kl_target - 1)"
    ),
    # the critic
    Mutation(
        "GAE: value off by one",
        "gae.py",
        "recipe.gamma * later_value[:longer] - value[here]",
        "recipe.gamma * value[here] - value[here]",
    ),
    Mutation("GAE: reward at the first token", "gae.py", "received[last[", "received[(last - lengths + 1)["),
    Mutation("GAE: lambda dropped", "gae.py", "recipe.gamma * recipe.gae_lambda *", "recipe.gamma *"),
    Mutation("GAE: gamma dropped", "gae.py", "recipe.gamma * recipe.gae_lambda *", "recipe.gae_lambda *"),
    Mutation("returns without values", "gae.py", "target + value", "target"),
    Mutation("GAE: one lambda for both", "gae.py", "recipe.gamma * value_lambda", "recipe.gamma * recipe.gae_lambda"),
    Mutation("whitening: ddof flipped", "gae.py", "recipe.std_ddof)", "1 - recipe.std_ddof)"),
    Mutation("whitening: mean stays", "gae.py", "return (advantages - mean) /", "return advantages /"),
    Mutation(
        "value clip dropped",
        "gae.py",
        "torch.maximum((values - returns) ** 2, (clipped - returns) ** 2)",
        "(values - returns) ** 2",
    ),
    Mutation("value clip: max to min", "gae.py", "torch.maximum(", "torch.minimum("),
    Mutation("value loss without the half", "gae.py", "return 0.5 * (", "return ("),
    Mutation(
        "value clip 0.2 by default", "fields.py", "value_clip: float = Field(0.5", "value_clip: float = Field(0.2"
    ),
    # DPO
    Mutation(
        "DPO: sign of the margin",
        "pairwise.py",
        "tokens.advantages.sign() * log_ratio",
        "-tokens.advantages.sign() * log_ratio",
    ),
    Mutation("DPO: beta dropped", "pairwise.py", "recipe.dpo_beta * margin", "margin"),
    Mutation(
        "DPO: smoothing dropped",
        "pairwise.py",
        "smoothing, logit = recipe.label_smoothing, ",
        "smoothing, logit = 0.0, ",
    ),
    Mutation(
        "DPO: smoothing swapped",
        "pairwise.py",
        "(1 - smoothing) * F.logsigmoid(logit) + smoothing *",
        "smoothing * F.logsigmoid(logit) + (1 - smoothing) *",
    ),
    Mutation(
        "DPO: mean over sequences, not pairs",
        "loss.py",
        'if recipe.objective == "dpo":\n        weights = torch.full_like(lengths, 1 / prompt_count)',
        'if recipe.objective == "dpo":\n        weights = torch.full_like(lengths, 1 / max(int(nonempty.sum()), 1))',
    ),
]


def source(mutation: Mutation) -> str:
    (file,) = (file for part in ("algorithms", "recipes", "") if (file := MEGARL / part / mutation.file).is_file())
    return file.read_text()


def mutated(mutation: Mutation) -> str:
    """The text of its file."""
    text = source(mutation)
    found = text.count(mutation.old)
    assert found == 1, (
        f"mutation {mutation.name!r}: {mutation.file} has its text {found} times, not once; "
        f"adapt it in {Path(__file__).name}: {mutation.old!r}"
    )
    return text.replace(mutation.old, mutation.new)


def likeliest_first(mutation: Mutation) -> list[Case]:
    """The cases that run its file, by how rare the words are that their names share with it and the lines before."""
    before = source(mutation).partition(mutation.old)[0].splitlines()[-4:]
    near = set(WORD.findall(" ".join([mutation.name, mutation.old, *before])))
    chosen = {case.name: case for case in cases() if mutation.file.split("/")[0] in case.runs}
    shared = {name: near.intersection(WORD.findall(name)) for name in chosen}
    counts = Counter(word for words in shared.values() for word in words)
    rarity = {name: min((counts[word] for word in words), default=len(chosen)) for name, words in shared.items()}
    draw = random.Random(0).random
    return [chosen[name] for name in sorted(chosen, key=lambda name: rarity[name] * draw())]


def first_difference(mutation: Mutation) -> str | None:
    with mutant({mutation.file: mutated(mutation)}) as package:
        if mutation.file == "clips.py":  # the fused path doesn't run its functions
            sys.modules[f"{package}.ops.rules"].FUSED_CLIPS = ()
        return next(filter(None, (difference(case, package) for case in likeliest_first(mutation))), None)


@contextlib.contextmanager
def mutant(texts: dict[str, str], name: str = "mutant") -> Iterator[str]:
    """A copy of the package under another name, with these texts for some of its files, importable meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / name
        for part, place in ((MEGARL / "recipes", copy), (MEGARL / "algorithms", copy), (MEGARL / "ops", copy / "ops")):
            shutil.copytree(part, place, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
        for file, text in texts.items():
            (copy / file).write_text(text)
        for file in copy.rglob("*.py"):
            renamed = re.sub(r"megarl\.(algorithms|recipes)", name, file.read_text()).replace(
                "megarl.ops", f"{name}.ops"
            )
            file.write_text(renamed)
        sys.path.insert(0, folder)
        importlib.invalidate_caches()
        try:
            importlib.import_module(name)
            yield name
        finally:
            sys.path.remove(folder)
            for module in [m for m in sys.modules if m.split(".")[0] == name]:
                del sys.modules[module]


def main() -> None:
    assert not list(check()), "the package itself disagrees with the definitions; nothing can be said of its mutations"
    print("| mutation | file | caught by |\n| --- | --- | --- |")
    for mutation in MUTATIONS:
        caught = (first_difference(mutation) or "NOTHING").split(": ")[0]
        print(f"| {mutation.name} | {mutation.file} | {caught} |", flush=True)


if __name__ == "__main__":
    main()
