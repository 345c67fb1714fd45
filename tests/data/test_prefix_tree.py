"""Episodes with branches, laid out as prefix trees and unrolled: each sampled token once, in its own context."""

import numpy as np
import pytest
import torch
from trees import Episode, episodes_of, kept_of, random_groups

from megarl.batches.batching import RankBatch, Rules, make_plan
from megarl.batches.packing import lay_out, segment_positions

RULES = {
    "shared": {"share_prompts": True, "multiple": 8},
    "shared, context parallel": {"share_prompts": True, "pad_each": True, "multiple": 4},
    "unrolled": {},
    "padded": {"packing": False, "multiple": 4},
    "context parallel": {"pad_each": True, "multiple": 4},
}


def laid_out(kept, rules):
    """Yield each micro-batch, the numbers of its rank's sequences, and their batch."""
    plan = make_plan(kept, rules)
    for rank in range(rules.ranks):
        batch = kept.select(numbers := plan.numbers(rank)).batch()
        for micro in lay_out(RankBatch(plan, rank, batch).whole(), rules.packing, rules.multiple, rules.pad_each):
            yield micro, numbers, batch


def contexts_of(micro):
    """What attention lets each place read, in the order of the flattened micro-batch."""
    if micro.cu_seqlens is None:
        return [row[: i + 1] for row in micro.inputs.tolist() for i in range(len(row))]
    found, whole = [], []
    for i, own in enumerate(micro.inputs[0].split(micro.cu_seqlens.diff().tolist())):
        ahead = [] if micro.prefix is None or micro.prefix[i] < 0 else whole[micro.prefix[i]]
        whole.append(ahead + own.tolist())
        found += [whole[i][: len(ahead) + j + 1] for j in range(len(own))]
    assert [len(read) - 1 for read in found] == segment_positions(micro.cu_seqlens, micro.prefix).tolist()
    return found


@pytest.mark.parametrize("name", RULES)
def test_every_sampled_token_is_predicted_once_from_the_context_of_its_call(name):
    for seed in range(40):
        groups = random_groups(seed)
        rules, found = Rules(1 + seed % 3, (40, 120, 10_000)[seed // 3 % 3], **RULES[name]), []
        for micro, numbers, batch in laid_out(kept_of(groups), rules):
            sequences = batch.sequence_of_token[micro.token[micro.token >= 0]]
            assert micro.inputs.numel() <= rules.micro_batch_tokens or len(sequences.unique()) == 1
            assert micro.inputs.size(1) % rules.multiple == 0
            contexts, tokens, targets = contexts_of(micro), micro.token.flatten(), micro.targets.flatten().tolist()
            for i in micro.of_token(batch.mask).flatten().nonzero().flatten().tolist():
                sequence = batch.sequence_of_token[tokens[i]]
                place = int(tokens[i] - batch.cu_seqlens[sequence])
                found.append((int(numbers[sequence]), place, contexts[i], targets[i]))
        expected = [
            (number, place, call.context + call.sampled[:i], call.sampled[i])
            for number, episode in enumerate(episodes_of(groups))
            for call in episode.calls
            for i, place in enumerate(call.places)
        ]
        assert sorted(found) == expected, seed


def test_only_sampled_tokens_are_computed_again_and_the_plan_counts_what_is_computed():
    for seed in range(40):
        kept = kept_of(random_groups(seed, groups=1, samples=5))
        for share in (False, True):
            ((micro, _, batch),) = laid_out(kept, rules := Rules(1, 10_000, share_prompts=share))
            plan = make_plan(kept, rules)
            assert plan.tokens == make_plan(batch, rules).tokens == micro.inputs.numel()
        contexts = contexts_of(micro)
        assert all(read not in contexts[:i] for i, read in enumerate(contexts) if not batch.mask[micro.token[0, i]])


@pytest.mark.parametrize("kind", ["extends", "forks", "writes its history out"])
def test_eight_calls_that_share_most_tokens_cost_little_more_than_the_distinct_ones(kind):
    rng, groups = np.random.default_rng(0), []

    def ids(count):
        return rng.integers(1, 1000, count).tolist()

    system = ids(60)
    for _ in range(3):
        prompt = system + ids(20)
        groups.append((prompt, episodes := [Episode(prompt) for _ in range(4)]))
        for episode in episodes:
            history = ids(40)
            episode.call(79, history, ids(8))
            for _ in range(7):
                if kind == "writes its history out":  # without its earlier reasoning
                    episode.call(-1, prompt + (history := history + ids(3)), ids(8))
                else:
                    episode.call(len(episode.tokens) - 1 if kind == "extends" else 119, ids(3), ids(8))
    episodes, kept = episodes_of(groups), kept_of(groups)

    def distinct(calls):
        return len({tuple(whole[: i + 1]) for c in calls for whole in [c.context + c.read] for i in range(len(whole))})

    assert all(distinct(e.calls) <= 0.2 * sum(len(c.context + c.read) for c in e.calls) for e in episodes)
    for tokens in (400, 10_000):
        for micro, numbers, batch in laid_out(kept, Rules(1, tokens, share_prompts="auto")):
            inside = numbers[batch.sequence_of_token[micro.token[0]].unique()]
            assert micro.inputs.numel() <= 1.1 * distinct([call for i in inside for call in episodes[i].calls])


def test_single_turns_share_their_prompt_and_nothing_else_even_beside_a_rejected_one():
    groups = [(prompt, [Episode(prompt) for _ in range(3)]) for prompt in ([1, 2, 3], [1, 2, 4])]
    for episode in episodes_of(groups):
        episode.call(2, [], [7, 8])
    kept = kept_of(groups)
    plan = make_plan(kept, Rules(1, 100, share_prompts=True))
    rank_batch = RankBatch(plan, 0, kept.select(plan.numbers(0)).batch()).without(torch.arange(6) == 1)
    (micro,) = lay_out(rank_batch.whole(), packing=True)
    assert micro.inputs.tolist() == [[1, 2, 3, 7, 3, 7, 1, 2, 4, 7, 4, 7, 4, 7]]
    assert micro.prefix.tolist() == [-1, 0, 0, -1, 3, 3, 3]


def test_a_pair_that_fits_only_with_its_prompt_shared_is_shared():
    groups = [(prompt, [Episode(prompt) for _ in range(2)]) for prompt in ([1] * 40, [2, 3])]
    for episode, last_of_prompt in zip(episodes_of(groups), (39, 39, 1, 1), strict=True):
        episode.call(last_of_prompt, [], [7, 8])
    plan = make_plan(kept_of(groups), Rules(1, 50, share_prompts="auto", pairs=True, worth_sharing=0.0))
    assert plan.share_prompts and plan.fullest <= 50
    roomy = make_plan(kept_of(groups), Rules(1, 100, share_prompts="auto", pairs=True, worth_sharing=0.0))
    assert not roomy.share_prompts


@pytest.mark.parametrize("seed", range(5))
def test_the_plan_has_the_tokens_that_are_computed_and_shares_an_episode_that_fits_only_so(seed):
    kept, rules = kept_of(random_groups(seed)), Rules(1, 64, share_prompts="auto", worth_sharing=0.0)
    plan = make_plan(kept, rules)
    assert plan.share_prompts == bool(make_plan(kept, Rules(1, 64)).oversized)
    assert plan.tokens == sum(micro.inputs.numel() for micro, *_ in laid_out(kept, rules))
