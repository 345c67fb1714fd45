"""Assign a step's sequences to optimizer updates, data-parallel ranks and micro-batches.

Rank 0 makes the plan deterministically, from lengths, shared prefixes and which sequences have an advantage. Every rank
gets the plan and its own sequences.
"""

import heapq
import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain, groupby
from typing import Any

import torch
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.prefix_tree import Segments
from megarl.batches.recurrent_paths import recurrent_tree_cost
from megarl.batches.samples import Sequences
from megarl.batches.tree_sizes import TreeSizes, unshared_rows

MicroBatches = list[list[int]]  # the sequences of each micro-batch
Weigh = Callable[[Tensor, Tensor], Tensor]  # (response tokens, prompts) i64[S] of an update -> token weights f64[S]
WORTH_SHARING = 0.95  # share prefixes if a pass then takes at most this part of the tokens
WORTH_EXCHANGING = 0.8  # likewise under CP on GPUs, where a tree costs all-to-alls or a masked kernel


@dataclass(frozen=True)
class Rules:
    """How to cut a step into updates and micro-batches."""

    ranks: int  # data-parallel
    micro_batch_tokens: int  # padding included
    packing: bool = True
    share_prompts: bool | str = False  # auto: if that saves tokens; branches: as auto, if an episode has any
    pairs: bool = False  # keep the two sequences of a prompt together, if it has two
    multiple: int = 1  # the tokens of a row are padded to a multiple of this
    pad_each: bool = False  # pad every sequence in a row likewise
    minibatch_prompts: int | None = None  # per update, filtered ones included; with pairs, those that have a pair
    skips_zero_advantage: bool = False  # don't run sequences without an advantage, though the loss counts them
    worth_sharing: float = WORTH_SHARING
    recurrent: bool = False  # the model has layers that run along a tree's paths

    def padded(self, tokens: int) -> int:
        return -(-tokens // self.multiple) * self.multiple


@dataclass(frozen=True)
class Plan:
    """How a step is cut, the same on every rank. Sequences without response tokens are skipped."""

    prompts: Tensor  # i64[S], index of each sequence's prompt in the step; sequences are numbered as they were kept
    responses: Tensor  # i64[S], the tokens of each sequence that are in the loss
    members: list[list[int]]  # the sequences that each update's loss counts
    updates: list[list[MicroBatches]]  # update -> data-parallel rank -> its micro-batches, equally many on every rank
    share_prompts: bool  # a micro-batch is laid out as a prefix tree
    tokens: int  # that a pass over all micro-batches computes, without padding
    unshared_tokens: int  # in such a pass if nothing were shared
    oversized: int = 0  # tokens of the largest episode with branches, or pair, that exceeds a micro-batch unshared
    fullest: int = 0  # tokens of the largest micro-batch

    def __len__(self) -> int:
        return len(self.prompts)

    @property
    def saving(self) -> str:
        if not self.share_prompts:
            return "each response is computed with its prompt"
        return f"prompts are computed once: {self.tokens:,} tokens a pass instead of {self.unshared_tokens:,}"

    def numbers(self, rank: int) -> Tensor:
        """Return i64[K]: the sequences of a data-parallel rank, update after update."""
        return torch.tensor([i for update in self.updates for cut in update[rank] for i in cut], dtype=torch.int64)

    def of_update(self, update: int) -> Tensor:
        """Return bool[S]: which sequences an update's loss counts."""
        inside = torch.zeros(len(self), dtype=torch.bool)
        inside[self.members[update]] = True
        return inside & (self.responses > 0)


@dataclass(frozen=True)
class RankMinibatch:
    """The sequences of an update, or of a step, that one data-parallel rank runs, cut into micro-batches."""

    batch: Batch
    micro_batches: MicroBatches  # positions in `batch`; equally many micro-batches on every rank
    share_prompts: bool = False
    weights: Tensor | None = None  # f64[K], weight of each sequence's tokens in the update's loss
    numbers: Tensor | None = None  # i64[K], number of each sequence in the step
    tokens: int = 0  # response tokens in the whole update, on all ranks
    fills_old_logprobs: bool = False  # this update fills in the batch's old log-probs, and what follows from them
    is_old_policy: bool = False  # the policy is still the old one: its ratios are exactly 1
    of_step: Mapping[str, Callable[[], Any]] | None = None  # the arguments `step` and `state` of a custom objective

    @cached_property
    def trees(self) -> dict[tuple[int, ...], Segments]:
        """The prefix trees that `packing.tree_of` has built so far, by their micro-batch's sequences."""
        return {}


@dataclass(frozen=True)
class Update:
    """Measurements of one optimizer update. Per-token values come from the policy before the update and cover the
    mini-batch's sequences; they are 0 on ranks that don't hold the model's last stage."""

    minibatch: RankMinibatch  # what it learned from
    logprobs: Tensor  # f32[T]
    entropy: Tensor  # f32[T]
    loss: float
    grad_norm: float
    lr: float  # 0 if only the critic learned
    value_loss: float | None = None
    value_grad_norm: float | None = None
    expert_load: Tensor | None = None  # f64[layers, experts], tokens that each expert got, summed over all ranks
    seconds: float = 0.0  # time that this rank took for its part of the gradient


@dataclass(frozen=True)
class RankBatch:
    """One data-parallel rank's part of a step."""

    plan: Plan
    rank: int
    batch: Batch  # the sequences plan.numbers(rank), in this order
    first_unscored: bool = False  # the old log-probs lack those of the first update's sequences
    starts_at_old_policy: bool = False  # its first update is taken at the policy of the old log-probs

    def whole(self) -> RankMinibatch:
        """Return all sequences of the rank, to be scored."""
        cuts = [cut for update in self.plan.updates for cut in update[self.rank]]
        return RankMinibatch(self.batch, self._positions(cuts), self.plan.share_prompts)

    def after_first(self) -> RankMinibatch:
        """Return the sequences of `whole` but those of the first update that has something to learn from."""
        plan, whole = self.plan, self.whole()
        first = next((i for i in range(len(plan.updates)) if plan.of_update(i).any()), len(plan.updates))
        skipped = sum(len(update[self.rank]) for update in plan.updates[: first + 1])
        return replace(whole, micro_batches=whole.micro_batches[skipped:])

    def updates(self, weigh: Weigh) -> list[RankMinibatch]:
        """Return the rank's mini-batch of each update that has something to learn from: equally many on every rank."""
        plan, numbers, minibatches, first = self.plan, self.plan.numbers(self.rank), [], 0
        for i, update in enumerate(plan.updates):
            cuts = update[self.rank]
            last = first + sum(map(len, cuts))
            if (inside := plan.of_update(i)).any():
                weights = torch.zeros(len(plan), dtype=torch.float64)
                weights[inside] = weigh(plan.responses[inside], plan.prompts[inside])
                minibatch = RankMinibatch(
                    self.batch.between(first, last),
                    self._positions(cuts),
                    plan.share_prompts,
                    weights[numbers[first:last]],
                    numbers[first:last],
                    tokens=int(plan.responses[inside].sum()),
                )
                minibatches.append(minibatch)
            first = last
        return minibatches

    def without(self, rejected: Tensor) -> RankBatch:
        """Return the rank's batch with the `rejected` sequences, bool[S], out of the loss and its denominator."""
        of_token = rejected[self.plan.numbers(self.rank)][self.batch.sequence_of_token]
        plan = replace(self.plan, responses=self.plan.responses.masked_fill(rejected, 0))
        return RankBatch(plan, self.rank, replace(self.batch, mask=self.batch.mask.masked_fill(of_token, 0.0)))

    def _positions(self, cuts: MicroBatches) -> MicroBatches:
        """Return the cuts with each sequence as its position among all of theirs, without those that are skipped."""
        position = {number: i for i, number in enumerate(chain.from_iterable(cuts))}
        return [[position[number] for number in cut if self.plan.responses[number] > 0] for cut in cuts]


def make_plan(sequences: Sequences, rules: Rules) -> Plan:
    """Plan how a step is divided among updates, ranks and micro-batches.

    A unit is a sequence, a pair, or sequences of a group that share prefixes. Units go, largest first, to the rank with
    the fewest tokens, then fill its micro-batches. Ranks with fewer micro-batches than others get empty ones.
    """
    idle = (~sequences.has_advantage if rules.skips_zero_advantage else torch.zeros(len(sequences.lengths))).tolist()
    run = [i for i in range(len(idle)) if not idle[i]]
    sizes = _Sizes(sequences, run, rules)
    unshared = sum(sum(sizes.rows[i]) for i in run)
    indivisible = [
        tokens for tokens, unit in _units(run, sizes, rules) if len(unit) > 1 or len(sizes.rows[unit[0]]) > 1
    ]
    largest = max(indivisible, default=0)
    oversized = largest if largest > rules.micro_batch_tokens else 0
    members = _updates(sequences.prompt_index, rules)
    running = [[i for i in update if not idle[i]] for update in members]
    plan = partial(Plan, sequences.prompt_index, sequences.response_tokens, members, unshared_tokens=unshared)
    may = rules.share_prompts == "auto" or rules.share_prompts == "branches" and bool(sequences.branches.any())
    if rules.share_prompts is True or may and rules.packing:
        # An episode or a pair that fits a micro-batch only as a tree is shared, however little the step saves.
        most = math.inf if rules.share_prompts is True or oversized else rules.worth_sharing * unshared
        trees = {prompt: sum(sizes.added(group)) for prompt, group in sizes.groups(run).items()}
        branches = sum(len(sizes.rows[i]) for i in run) - len(trees)

        def cost(tokens: int) -> float:
            return recurrent_tree_cost(tokens, unshared, branches) if rules.recurrent else tokens

        if cost(sum(trees.values())) <= most:
            updates = [
                _assign_to_ranks(_shared_units(update, sizes, trees, rules), sizes.rows, rules) for update in running
            ]
            tokens = [sizes.shared(cut) for update in updates for cuts in update for cut in cuts]
            if cost(sum(tokens)) <= most:  # each part of a split group repeats the prompt
                return plan(updates, True, sum(tokens), fullest=max(tokens, default=0))
    updates = [_assign_to_ranks(_units(update, sizes, rules), sizes.rows, rules) for update in running]
    tokens = [sum(map(sizes.unshared, cut)) for update in updates for cuts in update for cut in cuts]
    return plan(updates, False, unshared, oversized=oversized, fullest=max(tokens, default=0))


def _updates(prompts: Tensor, rules: Rules) -> list[list[int]]:
    """Return the sequences of each optimizer update: whole prompts, in order. No update is empty."""
    if not rules.minibatch_prompts:
        return [list(range(len(prompts)))] if len(prompts) else []
    index = torch.unique(prompts, return_inverse=True)[1] if rules.pairs else prompts
    update = index // rules.minibatch_prompts
    return [(update == i).nonzero().flatten().tolist() for i in update.unique()]


class _Sizes:
    """The tokens that sequences take in a micro-batch."""

    def __init__(self, sequences: Sequences, run: list[int], rules: Rules) -> None:
        self._sequences, self._run, self._rules = sequences, run, rules
        self.prompts = sequences.prompt_index.tolist()
        self._single_turn = sequences.single_turn.tolist()
        self._responses = (sequences.lengths - sequences.prompt_lengths).tolist()
        # Unshared, a sequence has a row for each branch. A row of L tokens gives L - 1 predictions.
        self.rows: list[tuple[int, ...]] = list(zip((sequences.lengths - 1).tolist()))
        for i in sequences.branches.nonzero().flatten().tolist():
            self.rows[i] = unshared_rows(sequences.contexts(i))

    def groups(self, members: Iterable[int]) -> dict[int, list[int]]:
        groups: dict[int, list[int]] = {}
        for i in members:
            groups.setdefault(self.prompts[i], []).append(i)
        return groups

    def unshared(self, i: int) -> int:
        return sum(map(self._rules.padded, self.rows[i]) if self._rules.pad_each else self.rows[i])

    def shared(self, cut: list[int]) -> int:
        """Return the tokens of a micro-batch's prefix tree, as `packing.segments_of` makes it."""
        if all(self._single_turn[i] for i in cut):
            return sum(sum(self.added([*group])) for _, group in groupby(cut, self.prompts.__getitem__))
        return sum(self.added(cut))

    def added(self, group: list[int]) -> Iterator[int]:
        """Yield the tokens that each sequence of a group adds to the prefix tree of those before it."""
        if all(self._single_turn[i] for i in group):  # the tree's count, without reading tokens
            return chain(self.rows[group[0]], (self._responses[i] for i in group[1:]))
        return self._trees.added(group)

    @cached_property
    def _trees(self) -> TreeSizes:
        return TreeSizes(self._sequences, self._run)


Unit = tuple[int, list[int]]  # tokens, sequences


def _units(members: list[int], sizes: _Sizes, rules: Rules) -> list[Unit]:
    """Group the sequences that stay together if they share nothing."""
    if not rules.pairs:
        return [(sizes.unshared(i), [i]) for i in members]
    groups = sizes.groups(members).values()  # more than two are scored, not compared
    parts = chain.from_iterable([group] if len(group) == 2 else [[i] for i in group] for group in groups)
    return [(sum(map(sizes.unshared, part)), part) for part in parts]


def _shared_units(members: list[int], sizes: _Sizes, trees: dict[int, int], rules: Rules) -> list[Unit]:
    """Keep each group together, but split one that exceeds a micro-batch, or a rank's part of the update.

    Each part repeats the prompt, so parts larger than a rank's even share may leave the slowest rank fewer tokens.
    """
    groups = sizes.groups(members)
    tokens = [trees[prompt] for prompt in groups]
    largest = min(rules.micro_batch_tokens, max(tokens, default=0))
    longest = max((max(sizes.rows[i]) for i in members), default=0)  # some rank has at least this many tokens
    room, least, best = min(max(sum(tokens) // rules.ranks, longest), largest), math.inf, list[Unit]()
    while room < least:
        units = _split(groups, room, sizes, trees, rules)
        load = max(sum(size for size, _ in units_of_rank) for units_of_rank in _balance_units(units, rules.ranks))
        if load < least:
            least, best = load, units
        if room == largest:
            break
        room = min(room + room // 8 + 1, largest)
    return best


def _split(groups: dict[int, list[int]], room: int, sizes: _Sizes, trees: dict[int, int], rules: Rules) -> list[Unit]:
    """Cut groups into units of at most `room` tokens, or of one sequence or pair."""
    units: list[Unit] = []
    for prompt, group in groups.items():
        if trees[prompt] <= room or rules.pairs and len(group) == 2:
            units.append((trees[prompt], group))
            continue
        while group:
            tokens = count = 0
            for added in sizes.added(group):
                if count and tokens + added > room:
                    break
                tokens, count = tokens + added, count + 1
            units.append((tokens, group[:count]))
            group = group[count:]
    return units


def _balance_units(units: list[Unit], ranks: int) -> list[list[Unit]]:
    """Return each rank's units, largest first."""
    rank_units: list[list[Unit]] = [[] for _ in range(ranks)]
    loads = [(0, rank) for rank in range(ranks)]
    for unit in sorted(units, key=lambda unit: (-unit[0], unit[1][0])):
        load, rank = loads[0]
        heapq.heapreplace(loads, (load + unit[0], rank))
        rank_units[rank].append(unit)
    return rank_units


def _assign_to_ranks(units: list[Unit], rows: list[tuple[int, ...]], rules: Rules) -> list[MicroBatches]:
    """Assign the units to ranks; return the micro-batches of each."""
    rank_cuts = [
        _pack(units_of_rank, rules) if rules.packing else _cut(units_of_rank, rows, rules)
        for units_of_rank in _balance_units(units, rules.ranks)
    ]
    most = max(map(len, rank_cuts))
    return [cuts + [[] for _ in range(most - len(cuts))] for cuts in rank_cuts]


def _pack(units: list[Unit], rules: Rules) -> MicroBatches:
    """Pack units, given largest first, by first-fit decreasing: a micro-batch takes the largest that still fits."""
    left, cuts = units[::-1], []
    while left:
        room, cut, place = rules.micro_batch_tokens // rules.multiple * rules.multiple, list[int](), len(left)
        while place:  # the first unit goes in even if it is too large
            tokens, members = left.pop(place - 1)
            room, cut = room - tokens, cut + members
            place = bisect_right(left, room, key=lambda unit: unit[0])
        cuts.append(cut)
    return cuts


def _cut(units: list[Unit], rows: list[tuple[int, ...]], rules: Rules) -> MicroBatches:
    """Cut units into padded micro-batches of neighbours, which are of similar size, so that padding stays small."""
    cuts: MicroBatches = []
    height = longest = 0  # of the last cut
    for _, members in units:
        own = [row for i in members for row in rows[i]]
        height, longest = height + len(own), max(longest, *own)
        if not cuts or height * rules.padded(longest) > rules.micro_batch_tokens:
            cuts.append([])
            height, longest = len(own), max(own)
        cuts[-1] += members
    return cuts
