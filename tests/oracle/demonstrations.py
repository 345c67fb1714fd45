"""What sft and dpo train on. They record no samples, so the rows, their order and their targets are derived here.

A row is a list of its responses: one, or the chosen and the rejected one.
"""

import random
from fractions import Fraction
from functools import cached_property
from itertools import groupby
from math import inf
from os.path import commonprefix

from oracle.drawn import Drawn
from oracle.prompts import Prompts, rows_in, sources_of, stable_hash
from oracle.report import Unreplayable

DEFAULT_LIMIT = 1024
OFF = "overlong group_filter backfill sample_filter baseline scale ratio clip mismatch rejection proximal"
UNSET = "samples_per_round group_hook filter advantage advantage_clip token_objective off_policy_limit kl_target"
LIKELIHOOD = dict.fromkeys(OFF.split(), "none") | dict.fromkeys(UNSET.split())
LIKELIHOOD |= dict.fromkeys(("length_penalty", "covariance_clip", "kl_coef", "entropy_coef"), 0.0)
LIKELIHOOD |= dict.fromkeys(("reward_coef", "entropy_share", "proximal_share"), 1.0)
LIKELIHOOD |= {"objective": "policy_gradient", "aggregation": "token_mean", "kl_in": "loss", "kl_estimator": "k2"}


def as_sft(config) -> None:
    """Make it the config of a run that learns one correct response to each prompt, with advantage 1."""
    vars(config.recipe).update(LIKELIHOOD)
    config.schedule.samples_per_prompt, config.rollout.temperature = 1, 1.0
    config.run.callbacks = []
    config.run.track_kl = config.learner.replay_routes = False


def as_dpo(config) -> None:
    """Make it the config of a run whose groups are a correct and a wrong response."""
    as_sft(config)
    vars(config.recipe).update(objective="dpo", dpo_beta=config.dpo.beta, label_smoothing=config.dpo.label_smoothing)
    config.schedule.samples_per_prompt, config.schedule.reference_every = 2, 0
    config.data.assistant_turns = "last"


def _longest_turn(drawn: Drawn) -> int:
    return max(len([*tokens]) for is_trained, tokens in groupby(drawn.own) if is_trained)


class Demonstrations:
    def __init__(self, config, prompts: Prompts, first_step: int) -> None:
        self._config, self._prompts, self._first_step = config, prompts, first_step
        data, is_dpo = config.data, config.recipe.objective == "dpo"
        self._response_keys = [data.chosen_key, data.rejected_key] if is_dpo else [data.answer_key]

    def at_step(self, step: int) -> list[list[Drawn]]:
        """Each source has its own epochs, each a shuffle without the rows that are too few for another step."""
        seed, count = self._config.run.seed, self._config.schedule.prompts_per_step
        shares = [Fraction(share).limit_denominator() for _, share in self._sources]
        exact = [count * share / sum(shares) for share in shares]
        dealt, epochs, used = [0] * len(exact), [0] * len(exact), [0] * len(exact)
        for done in range(1, step - self._first_step + 2):  # spare rows go to the sources that are furthest behind
            uneven = [i for i, size in enumerate(exact) if size % 1]
            uneven.sort(key=lambda i: dealt[i] + int(exact[i]) - done * exact[i])
            sizes = [int(size) + (i in uneven[: count - sum(map(int, exact))]) for i, size in enumerate(exact)]
            for i, size in enumerate(sizes):
                if used[i] + size > len(self._sources[i][0]):
                    epochs[i], used[i] = epochs[i] + 1, 0
                dealt[i], used[i] = dealt[i] + size, used[i] + size
        chosen = []
        for i, (rows, _) in enumerate(self._sources):
            if getattr(self._config.data, "shuffle", True):
                rows = shuffled(rows, seed, "prompt order", self._first_step + epochs[i])
            chosen += rows[used[i] - sizes[i] : used[i]]
        return shuffled(chosen, seed, "mixture", step) if len(exact) > 1 else chosen

    @cached_property
    def held_out(self) -> list[list[Drawn]]:
        data = self._config.data
        return self._fitting(data.validation, data.eval_split, data.eval_limit)

    @cached_property
    def _sources(self) -> list[tuple[list[list[Drawn]], float]]:
        data, shares = self._config.data, sources_of(self._config.data)
        return [(self._fitting(source, data.train_split, data.train_limit), share) for source, share in shares.items()]

    def _fitting(self, source: str, split: str, limit: int | None) -> list[list[Drawn]]:
        config, rows = self._config, rows_in(source, split)[:limit]
        if rows and (text_key := getattr(config.data, "text_key", None)):
            return [[self._of_text(row[text_key])] for row in rows]
        if not rows or any(not isinstance(row.get(key), str) for row in rows for key in self._response_keys):
            raise Unreplayable(f"{source} is no plain local file whose answers are texts")
        limits = getattr(config.data, "sft_limits", None) or ()  # a limit that isn't listed holds if it is no default
        prompt, response = config.data.max_prompt_tokens, config.rollout.max_response_tokens
        prompt = inf if prompt == DEFAULT_LIMIT and "prompt" not in limits else prompt
        response = inf if response == DEFAULT_LIMIT and "response" not in limits else response
        rows = [row for row in rows if len(self._prompts.encoded(row)) <= prompt]
        groups = ([self._drawn(row, key) for key in self._response_keys] for row in rows)
        return [group for group in groups if max(map(_longest_turn, group)) <= response]

    def _of_text(self, text: str) -> Drawn:
        tokenizer = self._prompts.tokenizer
        whole = [*tokenizer(text)["input_ids"], tokenizer.eos_token_id]
        if len(whole) > (self._config.data.max_sequence_tokens or inf):
            raise Unreplayable("a text is cut into pieces")
        verdict = {"reward": 1.0, "correct": True, "valid": True, "truncated": False}
        count = len(whole) - 1
        return Drawn(f"the text {text!r}", 0, whole, whole[1:], [True] * count, [0.0] * count, [], **verdict)

    def _drawn(self, row: dict, key: str) -> Drawn:
        data, prompts = self._config.data, self._prompts
        answer, prompt = row[key], prompts.encoded(row)
        earlier = []  # the places of the tokens of earlier turns that are trained
        if data.chat_template:
            start, whole = self._turn(row, answer)
            for i, turn in enumerate(prompts.chat(row) if data.assistant_turns == "all" else ()):
                if turn["role"] == "assistant":
                    first, through_turn = self._turn(row, turn["content"], messages=i)
                    if whole[: len(through_turn)] != through_turn:
                        raise Unreplayable("the chat template rewrites an earlier turn that is trained")
                    earlier += range(first, len(through_turn))
        else:
            said = prompts.tokenizer(answer, add_special_tokens=False)["input_ids"]
            start, whole = len(prompt), [*prompt, *said, prompts.tokenizer.eos_token_id]
        places = range(min([start, *earlier]), len(whole))
        trained = [place >= start or place in earlier for place in places]
        verdict = {"reward": 1.0, "valid": True, "truncated": False, "images": prompts.images_of(row)}
        verdict["correct"] = key == self._response_keys[0]
        return Drawn(
            f"the row of {answer!r}", 0, whole, whole[places[0] :], trained, [0.0] * len(places), [], **verdict
        )

    def _turn(self, row: dict, answer: str, messages: int | None = None) -> tuple[int, list[int]]:
        """Return where an answer leaves its prompt, and the conversation through the end of that turn."""
        prompts = self._prompts
        whole = prompts.encoded(row, answer, messages)
        start = len(commonprefix([prompts.encoded(row, None, messages), whole]))
        ends = [i for i in range(start, len(whole)) if whole[i] in prompts.special]
        return start, whole[: ends[-1] + 1] if ends else [*whole, prompts.tokenizer.eos_token_id]


def shuffled(rows: list, *seed) -> list:
    rows = [*rows]
    random.Random(stable_hash(*seed)).shuffle(rows)
    return rows
