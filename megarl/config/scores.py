"""What a reward's scores and its notion of correctness can't do together with the recipe, or leave ambiguous."""

from collections.abc import Iterator

from megarl.config.combined import Sections
from megarl.config.reward import RewardConfig
from megarl.plugins.loader import ENVIRONMENT, gives_scores, terms

_BY_SCORES = {"group_filter": "zero_variance", "retire_at": "null", "length_penalty": "0"}  # need no correctness


def score_contradictions(config: Sections, is_trained: bool = True) -> Iterator[str]:
    reward, recipe = config.reward, config.recipe
    needs = recipe.correctness_fields if is_trained else []
    environment = config.environment
    if ENVIRONMENT in terms(reward.name) and (not environment.may_score or environment.name == "calculator"):
        yield (
            f"reward.name={reward.name} needs an environment that gives a score: a function in environment.name, a "
            "class with get_reward, or verifiers; set one, or remove that term"
        )
    has_scores = gives_scores(reward.name) or environment.may_score or reward.code.partial_credit
    if reward.correct_at not in (1, None) and not has_scores:
        yield f"reward.correct_at is for a function or an environment of yours, not for {reward.name}; remove it"
    if reward.is_tied and (needs or is_trained and recipe.teacher_prompt == "sdpo"):
        uses = ", ".join(needs) or "teacher_prompt=sdpo"
        doubt = reward.model_copy(update={"correct_at": 1.0}).ambiguity
        yield f"recipe {recipe.name} counts correct responses ({uses}), and {doubt}"
    elif reward.correct_at is None and needs:
        fields, other = [need.partition("=")[0] for need in needs], "recipe=grpo"
        if all(field in _BY_SCORES for field in fields):
            other = " ".join(f"recipe.{field}={_BY_SCORES[field]}" for field in fields)
        yield (
            f"reward.correct_at=null makes no response correct, but recipe {recipe.name} counts correct responses "
            f"({', '.join(needs)}); set a threshold, or {other}"
        )
    if needs and reward.is_bounded and (doubt := reward.ambiguity):
        yield doubt


def ignored_reward(config: Sections) -> str | None:
    """Return the warning for an environment that gives a score, if the user has chosen a reward that this replaces."""
    reward = config.reward
    set_keys = reward.model_fields_set
    has_recorded_default = reward.name == RewardConfig().name and "lenient" in set_keys and not reward.lenient
    if not set_keys & {"name", "lenient"} or has_recorded_default:  # a recorded config sets every key
        return None
    if not config.environment.may_replace(reward.name):
        return None
    decides = "" if reward.correct_term or reward.correct_at is None else f" reward.correct_term={ENVIRONMENT}"
    return (
        f"reward.name={reward.name} is ignored where {config.environment.setting} gives the score; to use both, set "
        f"reward.name='{ENVIRONMENT} + {reward.name}'{decides} in a new run or stage (run.init_from)"
    )


def raw_threshold(reward: RewardConfig) -> str | None:
    """Return what counts as correct, if a reward model's raw score may decide it."""
    decides = reward.correct_at is not None and reward.deciding_term in (None, "sum", "judge")
    if not (decides and reward.judge and reward.judge.is_unbounded):
        return None
    return (
        "reward.judge: a model with one output gives raw scores, which count as correct from "
        f"reward.correct_at={reward.correct_at:g} on; set a threshold on that model's scale, or null"
    )


def without_deciding_term(reward: RewardConfig) -> str:
    return f"reward.name={reward.name} has no largest term, so no response counts as correct"


def deciding_fix(reward: RewardConfig) -> str:
    first = max(weights := terms(reward.name), key=weights.__getitem__)
    return f"name the term that decides, as in reward.correct_term={first}, or the whole with reward.correct_term=sum"


def penalty_decides(reward: RewardConfig) -> str | None:
    """Return how a penalty alone can make a response incorrect. That may be meant, so it is never refused."""
    weights = terms(reward.name)
    main, penalties = max(weights, key=weights.__getitem__), sum(min(weight, 0) for weight in weights.values())
    if reward.deciding_term or reward.correct_at is None or not penalties:
        return None
    if round(weights[main] + penalties, 9) >= reward.correct_at:
        return None
    threshold = " reward.correct_at=1" if reward.correct_at > 1 and reward.is_bounded else ""
    return (
        f"reward.name={reward.name}: a penalty makes a right answer count as wrong, because its score falls below "
        f"reward.correct_at={reward.correct_at:g}; set reward.correct_term={main}{threshold}, or confirm it with "
        "reward.correct_term=sum"
    )
