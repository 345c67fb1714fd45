"""An algorithm as a recipe: one value for each of a few orthogonal choices. The named recipes are in `recipes.py`.

To make a new algorithm, recombine the fields: in Python `Recipe(baseline="mean", ...)` or `Recipe.named("grpo",
clip_high=0.28)`, in YAML `recipe: {name: grpo, clip_high: 0.28}`. What each field does is defined where it acts:
selection, baseline and scale in `credit.py`; ratio, aggregation and proximal term in `loss.py`; clip and KL in
`ops/rules.py`; the critic in `gae.py`; DPO in `pairwise.py`; correction and rejection of rollout mismatch in
`mismatch.py`; refilling in `rollout/rounds.py`.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from megarl.algorithms.validation import ACTS, CENTRED, CLIP_BOUNDS, contradictions
from megarl.plugins.loader import FUNCTION
from megarl.types import UserError

_GROUP_BASELINES = (*CENTRED, "pool_mean")
_GROUP_SCALES = ("group_std", "group_mean")
# Accepted trainer-to-rollout ratios, as published for each way to measure them. A geometric mean hardly leaves 1.
_MISMATCH_BOUNDS = {"token_icepop": (0.5, 5.0), "geometric": (0.999, 1.001)}
_USUAL_BOUNDS = (0.5, 2.0)
_CLIP_BOUNDS = {  # (clip, whether it is of a sequence's ratio) -> clip_low and clip_high, as published
    ("ppo", True): (3e-4, 4e-4),
    ("token_log", True): (0.4, 0.4),
    ("cispo", False): (1.0, 0.2),
    ("dppo_tv", False): (0.15, 0.15),
    ("dppo_kl", False): (0.05, 0.05),
}

# Field -> the bounds that depend on it, which no longer apply when it changes.
BOUNDS_OF = {
    **dict.fromkeys(("clip", "ratio"), CLIP_BOUNDS),
    **{field: (f"{field}_low", f"{field}_high") for field in ("mismatch", "rejection")},
}


def _bound(field: str, of: int) -> Any:
    """Return the default factory of a field's lower (`of`=0) or upper (1) bound, which depends on the field's value."""
    return lambda data: _MISMATCH_BOUNDS.get(data.get(field), _USUAL_BOUNDS)[of]


def _clip_bound(of: int) -> Any:
    """Return the default factory of clip_low (`of`=0) or clip_high (1), which depends on what is clipped."""
    return lambda data: _CLIP_BOUNDS.get(_clipped(data), (0.2, 0.2))[of]


def _clipped(fields: Mapping[str, Any]) -> tuple[str, bool]:
    """Return what clip_low and clip_high apply to: the clip's name, and whether the ratio is a sequence's."""
    return str(fields.get("clip", "none")), str(fields.get("ratio")).startswith("sequence")


class Recipe(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    name: str = "custom"
    objective: Literal["policy_gradient", "dpo"] = Field(
        "policy_gradient", description="dpo: prefer the first correct to the first wrong sample of each prompt"
    )

    # Rewards. A correct answer gets 1.
    wrong_reward: Literal[0.0, -1.0] = Field(0.0, description="reward of a wrong answer")  # type: ignore[valid-type]
    overlong: Literal["none", "mask", "soft"] = Field(
        "none", description="truncated responses; mask: leave them out of the loss; soft: DAPO's length penalty"
    )
    overlong_cache_tokens: int | None = Field(
        None, ge=1, description="soft: the penalty grows over this many tokens before the limit; null: a fifth of it"
    )
    length_penalty: float = Field(
        0.0,
        ge=0,
        le=1,
        description="reward that the longest correct response to a prompt loses; the shortest loses nothing, others "
        "in proportion",
    )

    # Which samples.
    group_filter: Literal["none", "all_wrong", "all_correct", "both"] = Field(
        "none", description="drop prompts whose samples are all wrong, all correct, or either (both)"
    )
    backfill: Literal["none", "resample", "adaptive", "adaptive_positive", "budget"] = Field(
        "none",
        description="resample: replace dropped prompts by fresh ones; adaptive: sample each prompt until half of its "
        "group can be correct and half wrong; adaptive_positive: until all of it can be correct; budget: spend later "
        "rounds on prompts solved in the first one, most on those solved least often (GVM-RAFT)",
    )
    backfill_rounds: int = Field(4, ge=1, description="rounds of sampling per step, the first one included")
    samples_per_round: int | None = Field(
        None, ge=1, description="adaptive, budget: samples per prompt in a round; null: as many as its group keeps"
    )
    retire_at: float | None = Field(
        None, gt=0, le=1, description="pass rate from which a prompt is left out of later steps; null: never"
    )
    sample_filter: Literal["none", "positive"] = Field("none", description="positive: learn from correct samples only")
    dropped: Literal["remove", "zero"] = Field(
        "remove", description="what dropped samples do; remove: leave the denominator; zero: count with advantage 0"
    )

    # Advantages.
    advantage: str | None = Field(
        None,
        pattern=f"^{FUNCTION}$",
        description="module:function of yours in place of baseline and scale: (rewards, prompts, correct, lengths) -> "
        "advantages, each of all samples of a step",
    )
    baseline: Literal[
        "none", "mean", "leave_one_out", "length_mean", "pool_mean", "batch_token_mean", "greedy", "critic"
    ] = Field(
        "none",
        description="subtracted from the reward; mean: the group's; leave_one_out: of its other samples; length_mean: "
        "weighted by length; pool_mean: of all adaptive rounds; batch_token_mean: of all tokens; greedy: the greedy "
        "response's reward with the other samples' mean length penalty; critic: whitened generalised advantages",
    )
    scale: Literal["none", "group_std", "group_mean", "batch_std", "batch_token_std"] = Field(
        "none", description="divisor of the advantage: standard deviation or mean of the group, batch or its tokens"
    )
    std_ddof: Literal[0, 1] = Field(1, description="standard deviations divide by count - std_ddof")
    scale_eps: float = Field(1e-6, gt=0, description="added to the advantage's divisor")
    advantage_clip: float | None = Field(None, gt=0, description="largest absolute advantage of a response")
    reward_coef: float = Field(
        1.0, ge=0, description="weight of the advantages from rewards; 0: learn from the KL to the reference alone"
    )
    entropy_share: float = Field(
        1.0, gt=0, le=1, description="share of the tokens to learn from: those with the most entropy"
    )
    covariance_clip: float = Field(
        0.0,
        ge=0,
        lt=1,
        description="share of the tokens not to learn from: those whose log-prob and advantage covary most, and "
        "positively, as they cost the most entropy (like Clip-Cov, which draws them by lot)",
    )
    gamma: float = Field(1.0, gt=0, le=1, description="critic: discount")
    gae_lambda: float = Field(1.0, ge=0, le=1, description="critic: lambda of the generalised advantages")
    value_lambda: float | None = Field(
        None,
        ge=0,
        le=1,
        description="critic: lambda of the values' targets; null: gae_lambda; 1 with a smaller gae_lambda is VC-PPO",
    )
    value_clip: float = Field(0.5, gt=0, description="critic: change per step beyond which the loss clips a value")

    # The objective of a token.
    token_objective: str | None = Field(
        None,
        pattern=f"^{FUNCTION}$",
        description="module:function of yours in place of ratio and clip: (logprobs, log_ratio, advantages) -> what "
        "to maximise, each of some tokens",
    )
    ratio: Literal["none", "token", "sequence", "sequence_token"] = Field(
        "none",
        description="importance ratio to the old policy; none: plain log-likelihood gradient; sequence_token: the "
        "sequence's ratio, with the gradient of each token's own (GSPO-token)",
    )
    old_policy: Literal["trainer", "rollout"] = Field(
        "trainer", description="whose log-probs the ratio compares with: the trainer's, or the rollout engine's"
    )
    clip: Literal["none", "ppo", "cispo", "token_log", "sapo", "dppo_tv", "dppo_kl"] = Field(
        "none", description="how to clip the ratio (1 in a step of one update); token_log: GMPO's; dppo_*: DPPO's"
    )
    clip_low: float = Field(
        default_factory=_clip_bound(0),
        gt=0,
        description="lower bound; token_log: in nats; dppo_tv: a probability; dppo_kl: a divergence in nats; default "
        "0.0003 for ppo on a sequence's ratio, 0.4 for token_log, 0.15 for dppo_tv, 0.05 for dppo_kl, 1 (no bound) for "
        "cispo",
    )
    clip_high: float = Field(
        default_factory=_clip_bound(1),
        gt=0,
        description="upper bound, likewise; default 0.0004 for ppo on a sequence's ratio, 0.2 for cispo, which "
        "truncates the ratio to 1 - clip_low ... 1 + clip_high",
    )
    off_policy_limit: float | None = Field(
        None,
        gt=0,
        description="leave out a response with a negative advantage once its tokens are on average this much less "
        "likely than when sampled, in nats",
    )
    dual_clip: float | None = Field(None, gt=1, description="ppo: lower bound dual_clip * A of the objective if A < 0")
    sapo_tau_positive: float = Field(1.0, gt=0, description="sapo: temperature of the gate where A > 0")
    sapo_tau_negative: float = Field(1.05, gt=0, description="sapo: temperature of the gate where A <= 0")
    ratio_cap: float = Field(20.0, gt=1, description="dppo: value at which the ratio is truncated")
    mismatch: Literal["none", "token_tis", "token_icepop", "seq_tis"] = Field(
        "none",
        description="weigh tokens by their trainer-to-rollout ratio, since the two compute different log-probs; tis: "
        "truncated; icepop: 0 out of bounds; seq: by the response's ratio",
    )
    mismatch_low: float = Field(
        default_factory=_bound("mismatch", 0),
        ge=0,
        lt=1,
        description="token_icepop: smallest ratio of a token to learn from",
    )
    mismatch_high: float = Field(
        default_factory=_bound("mismatch", 1),
        gt=1,
        description="largest ratio to learn from, or at which it is truncated (tis); default 5 for token_icepop",
    )
    rejection: Literal["none", "sequence", "geometric"] = Field(
        "none",
        description="leave out responses whose trainer-to-rollout ratio (sequence), or its geometric mean over tokens "
        "(geometric), is out of bounds",
    )
    rejection_low: float = Field(
        default_factory=_bound("rejection", 0),
        ge=0,
        lt=1,
        description="smallest accepted ratio; default 0.999 for geometric",
    )
    rejection_high: float = Field(
        default_factory=_bound("rejection", 1), gt=1, description="largest accepted ratio; default 1.001 for geometric"
    )

    # The loss of a mini-batch.
    aggregation: Literal[
        "token_mean",
        "seq_mean_token_mean",
        "seq_mean_token_sum",
        "seq_mean_token_sum_norm",
        "prompt_mean_token_mean",
    ] = Field("seq_mean_token_mean", description="average of the tokens' losses, as named; norm: sum / response limit")
    proximal: Literal["none", "squared_log_ratio", "absolute_log_ratio"] = Field(
        "none", description="penalty on the log-ratio to the old policy"
    )
    proximal_level: Literal["token", "sequence"] = Field(
        "sequence", description="log-ratio that is penalised: each token's, or its sum over a response"
    )
    proximal_share: float = Field(
        1.0,
        gt=0,
        le=1,
        description="share of the tokens to penalise: those that covary most, as in covariance_clip; 1: all (KL-Cov: "
        "with absolute_log_ratio and proximal_level=token)",
    )
    proximal_coef: float = Field(
        0.1, gt=0, description="tau of Kimi k1.5: the penalty is tau / 2 * log-ratio^2, or tau * |log-ratio|"
    )
    kl_coef: float = Field(0.0, ge=0, description="weight of KL(policy || reference)")
    kl_in: Literal["loss", "reward", "advantage"] = Field(
        "loss",
        description="where the KL acts; reward: a token pays for its own KL and that of later tokens; advantage: for "
        "its own alone, unscaled, as in distillation from a teacher (model.reference)",
    )
    kl_estimator: Literal["k1", "k2", "k3", "k3_ratio"] = Field(
        "k3",
        description="Schulman's estimator of the KL per token; k3_ratio: k3 times the token's ratio, whose gradient is "
        "the KL's (DeepSeek-V3.2)",
    )
    kl_target: float | None = Field(
        None,
        gt=0,
        description="KL per token, in nats, towards which kl_coef is steered, by up to 2% a step; null: fixed kl_coef",
    )
    entropy_coef: float = Field(0.0, description="weight of the policy's entropy, which the loss subtracts")
    dpo_beta: float = Field(0.1, gt=0, description="dpo: scale of the margin between a pair's log-ratios")
    label_smoothing: float = Field(0.1, ge=0, lt=0.5, description="dpo: probability that a pair is the wrong way round")

    @classmethod
    def named(cls, name: str, /, variant: str = "paper", **fields: Any) -> Recipe:
        """Return a shipped recipe with some fields changed. Raises UserError for an unknown name, variant or field.

        `variant`: "paper" is what the text of arXiv 2504.11343 says, "minimal_rl" what its released scripts ran.
        """
        from megarl.algorithms.recipes import RECIPES, VARIANTS, variant_fields  # the table is made of Recipes

        for value, known, what in ((name, RECIPES, "recipe"), (variant, VARIANTS, "variant")):
            if not isinstance(value, str) or value not in known:
                raise UserError(f"{what}={value!r} is unknown{nearest(str(value), known)}; {what}s: {', '.join(known)}")
        for field in fields:
            if field not in cls.model_fields:
                raise UserError(f"recipe.{field} is not a known field{nearest(field, cls.model_fields)}")
        try:
            return cls.model_validate(compose(RECIPES[name], fields, variant_fields(variant, name)))
        except ValidationError as error:
            first = error.errors()[0]
            cause = first.get("ctx", {}).get("error")
            key = ".".join(["recipe", *map(str, first["loc"])])
            raise UserError(str(cause) if isinstance(cause, UserError) else f"{key}: {first['msg']}") from None

    @classmethod
    def default(cls, field: str, others: Mapping[str, Any] | None = None) -> Any:
        """Return the default of a field; for some fields it depends on the values of `others`."""
        return cls.model_fields[field].get_default(call_default_factory=True, validated_data=dict(others or {}))

    @model_validator(mode="after")
    def _every_field_acts(self) -> Recipe:
        for problem in contradictions(self):
            raise UserError(problem)
        return self

    @property
    def group_fields(self) -> list[str]:
        """The fields that compare the samples of one prompt with each other."""
        compares = {
            "group_filter": self.group_filter != "none",
            "backfill": self.samples_on,
            "baseline": self.baseline in _GROUP_BASELINES,
            "scale": self.scale in _GROUP_SCALES,
            "objective": self.objective == "dpo",
            "length_penalty": self.length_penalty > 0,
        }
        return [f"{field}={getattr(self, field)}" for field, does in compares.items() if does]

    @property
    def samples_on(self) -> bool:
        """Whether a prompt may be sampled again in the same step, depending on its results so far."""
        return self.backfill.startswith("adaptive")

    @property
    def compares_within_group(self) -> bool:
        return bool(self.group_fields)

    @property
    def off_policy_fields(self) -> list[str]:
        """The fields that compare the policy with the policy that sampled."""
        neutral: dict[str, str | None] = dict.fromkeys(("ratio", "proximal", "mismatch", "rejection"), "none")
        neutral |= {"objective": "policy_gradient", "token_objective": None}
        return [f"{field}={value}" for field, off in neutral.items() if (value := getattr(self, field)) != off]

    def needs_old_logprobs(self, updates_per_step: int) -> bool:
        """Whether the trainer must score the samples before its first update on them.

        Before a step's only update the policy is the old policy, and the ratio is 1.
        """
        if self.corrects_mismatch or self.compares_tokens:
            return True
        return bool(self.off_policy_fields) and self.old_policy == "trainer" and updates_per_step > 1

    @property
    def corrects_mismatch(self) -> bool:
        """Whether the recipe uses the difference between the log-probs of rollout engine and trainer."""
        return self.mismatch != "none" or self.rejection != "none"

    @property
    def compares_tokens(self) -> bool:
        """Whether the treatment of a token depends on all other tokens of the step."""
        return self.entropy_share < 1 or self.covariance_clip > 0 or self.proximal_share < 1

    @property
    def token_fields(self) -> list[str]:
        """The fields that weigh the tokens of one response differently."""
        does = {
            "baseline": self.baseline == "critic",
            "kl_in": self.kl_in != "loss",
            "mismatch": self.mismatch.startswith("token"),
            "entropy_share": self.entropy_share < 1,
            "covariance_clip": self.covariance_clip > 0,
        }
        return [f"{field}={getattr(self, field)}" for field, acts in does.items() if acts]

    @property
    def whitens(self) -> bool:
        """Whether the final advantages of all tokens are normalised to mean 0 and standard deviation 1."""
        return self.baseline == "critic" or self.kl_in == "reward" and self.scale == "batch_token_std"

    @property
    def needs_reference(self) -> bool:
        return self.kl_coef > 0

    @property
    def needs_critic(self) -> bool:
        return self.baseline == "critic"


def compose(base: Recipe, changes: Mapping[str, Any], variant: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a recipe based on another: `base`'s, overridden by `variant`, then by its own `changes`.

    Fields that have no effect after the changes return to their defaults. So do clip_low and clip_high if the clip
    changes: ScaleRL's 4 is no bound for PPO.
    """
    inherited = base.model_dump(exclude_unset=True)
    values = {**inherited, **variant, **changes}
    if _clipped(values) != _clipped(inherited):
        values = {field: value for field, value in values.items() if field in changes or field not in CLIP_BOUNDS}
    for field, (_, acts) in ACTS.items():
        if field not in changes and not acts(Recipe.model_construct(**values)):
            values.pop(field, None)
    if "dropped" in variant and "dropped" not in changes and values.get("backfill") == "resample":
        del values["dropped"]
    return values


def nearest(key: str, known: Iterable[str]) -> str:
    """Return ', did you mean X?' if something known is close to `key`, else an empty text."""
    close = difflib.get_close_matches(key, list(known), n=1, cutoff=0.5)
    return f", did you mean {close[0]}?" if close else ""
