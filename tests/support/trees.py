"""Generated episodes with branches: their model calls, and the samples that hold them."""

from typing import NamedTuple

import numpy as np
import torch

from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.types import Prompt, Sample, SampleGroup


class Call(NamedTuple):
    context: list[int]  # what the model read before it sampled
    read: list[int]  # the sampled tokens as later calls read them; the last may differ
    sampled: list[int]
    places: list[int]  # of the sampled tokens, in prompt and response


class Episode:
    def __init__(self, prompt):
        self.asked, self.calls = len(prompt), []
        self.tokens, self.read = list(prompt), list(prompt)
        self.parents, self.sampled = list(range(-1, len(prompt) - 1)), [False] * len(prompt)

    def path(self, place):
        return [] if place < 0 else [*self.path(self.parents[place]), self.read[place]]

    def call(self, behind, given, sampled, last=None):
        """Go on behind a place, or in a new context (-1). Later calls read `last` for the last sampled token."""
        read = [*sampled[:-1], sampled[-1] if last is None else last]
        first, context = len(self.tokens), self.path(behind) + given
        self.parents += [behind, *range(first, first + len(given) + len(sampled) - 1)]
        self.tokens += given + sampled
        self.read += given + read
        self.sampled += [False] * len(given) + [True] * len(sampled)
        self.calls.append(Call(context, read, sampled, list(range(first + len(given), len(self.tokens)))))

    def sample(self, index, prompt):
        response, parents = np.array(self.tokens[self.asked :], np.int32), self.parents[self.asked :]
        zeros = np.zeros(len(response), np.int32)
        sample = Sample(index, response, zeros.astype(np.float32), "", "stop", zeros)
        sample.sampled = np.array(self.sampled[self.asked :])
        if parents != list(range(self.asked - 1, len(self.tokens) - 1)):
            sample.parents = np.array(parents, np.int32)
        if self.read[self.asked :] != response.tolist() or self.read[: self.asked] != prompt:
            sample.context_ids = np.array(self.read, np.int32)
        return sample


def random_groups(seed, groups=2, samples=3, vocabulary=50):
    """[(prompt, its episodes)]. Calls extend or fork earlier ones, repeat them, and begin new contexts, in part with
    earlier tokens. Ids begin at 1, as transformers gives padding no gradient; a few are so common that they collide."""
    rng = np.random.default_rng(seed)

    def ids(least, most):
        return rng.integers(1, rng.choice([3, vocabulary]), rng.integers(least, most + 1)).tolist()

    made, system = [], ids(0, 4)
    for _ in range(groups):
        prompt, episodes, calls = system + ids(1, 8), [], []
        for _ in range(samples):
            episode = Episode(prompt if rng.random() < 0.7 else prompt[: rng.integers(len(prompt))] + ids(1, 4))
            for _ in range(rng.integers(1, 7)):
                end, earlier = len(episode.tokens) - 1, calls[rng.integers(len(calls))] if calls else None
                behind, given = (end, ids(0, 6)) if rng.random() < 0.4 else (int(rng.integers(end + 1)), ids(0, 6))
                sampled, kind = ids(1, 6), rng.random()
                if kind < 0.15 and episode.calls:  # n > 1
                    behind, given = episode.parents[episode.calls[-1].places[0]], []
                    sampled = episode.calls[-1].sampled[: rng.integers(4)] + sampled
                elif kind < 0.25:
                    behind, given = -1, ids(1, 6)
                elif kind < 0.4 and earlier:  # a history that is written out again
                    history = earlier.context + earlier.read
                    behind, given = -1, history[: rng.integers(1, len(history) + 1)] + given
                elif kind < 0.5 and earlier:  # the same call, and the same response
                    behind, given, sampled = -1, earlier.context, earlier.sampled
                episode.call(behind, given, sampled, ids(1, 1)[0] if rng.random() < 0.2 else None)
                calls.append(episode.calls[-1])
            episodes.append(episode)
        made.append((prompt, episodes))
    return made


def kept_of(groups):
    """The groups' samples, with advantages of both signs."""
    made = [
        SampleGroup(
            Prompt(str(i), "", np.array(prompt, np.int32), "", ""),
            [episode.sample(j, prompt) for j, episode in enumerate(episodes)],
        )
        for i, (prompt, episodes) in enumerate(groups)
    ]
    count = sum(len(group.samples) for group in made)
    return SelectedSamples(
        made, Credit(torch.ones(count, dtype=torch.bool), torch.arange(1.0, count + 1).double().sin())
    )


def episodes_of(groups):
    return [episode for _, episodes in groups for episode in episodes]
