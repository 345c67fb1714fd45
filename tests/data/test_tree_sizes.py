"""The plan's token counts are those of the trees that the ranks build."""

from collections import Counter

import numpy as np
import pytest
from trees import kept_of, random_groups

from megarl.batches.batching import Rules, make_plan
from megarl.batches.prefix_tree import PrefixTree
from megarl.batches.tree_sizes import TreeSizes, unshared_rows


@pytest.mark.parametrize("vocabulary", [3, 50])
def test_any_selection_in_any_order_has_the_tokens_of_its_own_tree(vocabulary):
    for seed in range(30):
        kept, rng = kept_of(random_groups(seed, 3, 4, vocabulary)), np.random.default_rng(seed)
        members = rng.permutation(12)[: rng.integers(1, 13)].tolist()
        sizes = TreeSizes(kept, members)
        for _ in range(4):
            selection, tree = rng.permutation(members)[: rng.integers(1, 13)].tolist(), PrefixTree()
            assert [*sizes.added(selection)] == [tree.add(kept.contexts(i)) for i in selection], seed


def test_an_unshared_episode_has_a_row_for_each_context_that_no_other_continues():
    for seed in range(30):
        groups = random_groups(seed, groups=1)
        for i, episode in enumerate(groups[0][1]):
            leaves = [at for at, parent in enumerate(episode.parents) if parent >= 0 and at not in episode.parents]
            assert unshared_rows(kept_of(groups).contexts(i)) == tuple(len(episode.path(at)) - 1 for at in leaves)


def test_a_plan_reads_an_episode_at_most_twice_however_many_splits_it_tries():
    kept, reads = kept_of(random_groups(0, groups=4, samples=16)), Counter()
    contexts = kept.contexts
    kept.contexts = lambda i: reads.update([i]) or contexts(i)
    plan = make_plan(kept, Rules(16, 10_000, share_prompts=True))
    assert sum(map(any, plan.updates[0])) > 4  # groups are split
    assert len(reads) == 64 and max(reads.values()) == 2
