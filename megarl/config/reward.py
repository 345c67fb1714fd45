"""The config section `reward`."""

import re
from typing import Literal

from pydantic import Field, JsonValue, field_validator, model_validator

from megarl.config.section import Changeable, Controlled, PathText, Runtime, Section
from megarl.config.teacher import KEY_VARIABLE, check_server
from megarl.config.yaml12 import SWITCH_WORDS
from megarl.plugins.loader import ENVIRONMENT, FUNCTION, gives_scores, terms
from megarl.rewards import REWARDS as REGISTRY
from megarl.types import UserError
from megarl.workers.services.policy import WAIT_MINUTES

REWARDS = tuple(REGISTRY)


class JudgeConfig(Section):
    """An LLM judge or a reward model behind an OpenAI-compatible URL."""

    url: Runtime[str] = Field(description="base URL, such as http://judge:8000/v1; ${NAME} is an environment variable")
    model: str = Field(min_length=1, description="model name on that server")
    api: Literal["chat", "classify"] = Field(
        "chat", description="chat: an LLM writes a score; classify: a reward model behind vLLM's /classify"
    )
    api_key_variable: Runtime[str | None] = Field(None, description=KEY_VARIABLE)
    prompt: str | None = Field(
        None,
        description="template with {response}, {problem}, {answer} and any {column}; null: asks whether the final "
        "answer is right",
    )
    pattern: str | None = Field(
        None, description="regular expression whose group is the score, or yes or no; null: 'Score: N' at the end"
    )
    max_score: float = Field(1.0, gt=0, description="the judge's best score; scores are divided by it")
    request: dict[str, JsonValue] = Field({}, description="further fields of each request, such as temperature")
    concurrency: Runtime[int] = Field(64, ge=1, le=1000, description="requests in flight")
    timeout_seconds: Runtime[float] = Field(120.0, gt=0, description="timeout of one request")
    retries: Runtime[int] = Field(3, ge=0, description="retries of a request that fails while others succeed")
    wait_minutes: Runtime[float] = Field(
        WAIT_MINUTES, ge=0, description="how long to wait for a server that is down; then the run saves and stops"
    )
    probabilities: bool = Field(
        False, description="classify: pass a model's only output through the server's sigmoid; false: the raw score"
    )

    @field_validator("request")
    @classmethod
    def _thinking_is_a_boolean(cls, request: dict[str, JsonValue]) -> dict[str, JsonValue]:
        variables = request.get("chat_template_kwargs")
        value = variables.get("enable_thinking") if isinstance(variables, dict) else None
        if isinstance(value, str) and SWITCH_WORDS.get(value.casefold()) is False:
            raise UserError(
                f"reward.judge.request.chat_template_kwargs.enable_thinking={value!r} is a text, which leaves the "
                "judge's thinking on; write false, without quotes"
            )
        return request

    @property
    def is_unbounded(self) -> bool:
        """Whether scores may lie outside 0 to 1."""
        return self.api == "classify" and not self.probabilities

    @model_validator(mode="after")
    def _is_usable(self) -> JudgeConfig:
        check_server("reward.judge", self.url, self.api_key_variable)
        if self.prompt is not None and "{response}" not in self.prompt:
            raise UserError("reward.judge.prompt lacks {response}; add it")
        if self.api == "classify" and (self.prompt or self.pattern or self.max_score != 1):
            raise UserError("reward.judge.prompt, pattern and max_score are for reward.judge.api=chat; remove them")
        try:
            if self.pattern is not None and not re.compile(self.pattern).groups:
                raise re.error("it has no group")
        except re.error as error:
            raise UserError(f"reward.judge.pattern={self.pattern!r}: {error}; write it like 'Rating: (\\d+)'") from None
        return self


class CodeConfig(Section):
    """The tests of the code reward, and the limits of one run of a program."""

    tests_key: str | None = Field(
        None, description="column with the tests; null: `tests`, else the ground truth, else a published layout"
    )
    tolerance: float = Field(1e-6, ge=0, lt=1, description="absolute or relative error allowed in an expected decimal")
    partial_credit: bool = Field(False, description="the score is the share of the tests that pass; false: 1 or 0")
    check_rows: Runtime[int] = Field(32, ge=0, description="rows of each source whose tests are tried before the run")
    seconds: Changeable[float] = Field(
        5.0, gt=0, description="CPU time of each test; wall time is limited to three times that"
    )
    memory_mib: Changeable[int] = Field(
        1024, ge=64, description="address space of each process, and resident memory of all"
    )
    processes: Changeable[int] = Field(16, ge=1, le=1024, description="processes and threads")
    output_mib: Changeable[int] = Field(16, ge=1, description="size limit of the output and of files in /tmp")
    python: str | None = Field(
        None, description="interpreter; null: megarl's if the sandbox's user can run it, else the system's"
    )


class RewardConfig(Section):
    """How responses are scored."""

    name: Controlled[str] = Field(
        "math", description=f"{' | '.join(REWARDS)} | your module:function | a weighted sum: math + 0.2 * format"
    )
    correct_at: Controlled[float | None] = Field(
        1.0,
        description="score from which a response counts as correct; null: scores only; see "
        "docs/rewards.md#scores-and-correctness",
    )
    correct_term: Controlled[str | None] = Field(
        None,
        description="the term of a sum whose unweighted score decides correctness; sum: the whole sum; null: the "
        "largest term",
    )
    truncated_score: Controlled[float | None] = Field(
        None, description="score of a truncated response; null: see docs/rewards.md#truncated-and-empty-responses"
    )
    grade_truncated: Controlled[bool] = Field(
        False, description="the reward scores truncated and empty responses too, in place of truncated_score"
    )
    mask_failures: Controlled[bool] = Field(
        False,
        description="in training, mask a response on which the reward raises or times out; false: it gets the lowest "
        "score of its group, at most 0",
    )
    as_messages: Controlled[bool] = Field(
        False, description="TRL functions get messages even if the prompt column holds texts"
    )
    python: Runtime[PathText | None] = Field(
        None, description="interpreter that runs your functions, Python 3.11 or later; null: megarl's"
    )
    lenient: Controlled[bool] = Field(False, description="math: without a box, take the last stated answer")
    allow_code_execution: bool = Field(
        False, description="reasoning_gym: allow scorers that execute the model's answer, without a sandbox"
    )
    workers: Runtime[int | None] = Field(
        None, ge=1, description="worker processes per node and reward; null: one per four cores, at most 16"
    )
    all_nodes: Runtime[bool] = Field(
        True, description="run workers on every node that has engines; false: on rank 0's only"
    )
    concurrency: Runtime[int] = Field(256, ge=1, description="calls of one function in flight, in all workers together")
    cpu_seconds: Changeable[float] = Field(2.0, gt=0, description="CPU time limit per response")
    timeout_seconds: Runtime[float | None] = Field(
        None, gt=0, description="wall time limit per response; null: 30 x cpu_seconds"
    )
    wait_minutes: Runtime[float] = Field(
        WAIT_MINUTES,
        ge=0,
        description="how long an evaluation waits for a server that your function calls; then the run saves and stops",
    )
    memory_mib: Changeable[int] = Field(2048, ge=512, description="memory that a worker may allocate")
    recycle_after: Runtime[int] = Field(2000, ge=1, description="calls after which a worker is replaced")
    judge: JudgeConfig | None = Field(None, description="for reward.name=judge: url, model, prompt, limits")
    code: CodeConfig = Field(CodeConfig(), description="for reward.name=code: tests_key and sandbox limits")

    @property
    def deciding_term(self) -> str | None:
        """The term that decides what is correct: `correct_term`, or else the largest. None or "sum": the whole sum.

        Among equal weights, a built-in verifier counts as larger than `format` and the user's functions. The sum still
        decides if the threshold is on the sum's scale, as in `math + 0.2 * format` with correct_at=1.2.
        """
        weights = terms(self.name)
        if self.correct_term or self.correct_at is None:
            return self.correct_term
        if len(weights) == 1:
            ((term, weight),) = weights.items()
            return term if 0 < weight < 1 == self.correct_at and not gives_scores(term) else None
        ranks = {term: (weight, term in REGISTRY and term != "format") for term, weight in weights.items()}
        largest, second, *_ = sorted(ranks, key=ranks.__getitem__, reverse=True)
        if ranks[largest] == ranks[second] or weights[largest] <= 0:
            return None
        is_on_its_scale = weights[largest] == 1 and (self.correct_at < 1 or weights[second] < 0)
        return largest if self.correct_at == 1 or is_on_its_scale else None

    @property
    def is_bounded(self) -> bool:
        """Whether every term gives 0 to 1."""
        is_of_user = ":" in self.name or ENVIRONMENT in terms(self.name)
        return not is_of_user and not (self.judge and self.judge.is_unbounded)

    @property
    def is_tied(self) -> bool:
        """Whether no response counts as correct only because no term of the sum is the largest."""
        is_raw = bool(self.judge and self.judge.is_unbounded)
        return self.correct_at is None and "correct_at" not in self.model_fields_set and not is_raw

    @property
    def ambiguity(self) -> str | None:
        """Why it isn't clear which responses a sum counts as correct."""
        weights = terms(self.name)
        if self.deciding_term or self.correct_at is None or [*weights.values()] == [1]:
            return None
        main = max(weights, key=weights.__getitem__)
        most = sum(weight for weight in weights.values() if weight > 0)
        name, at = f"reward.name={self.name}", f"reward.correct_at={self.correct_at:g}"
        fix = f"name the term that decides, as in reward.correct_term={main}"
        if not self.is_bounded:
            words = f"{name}: a response counts as correct if the whole sum reaches {at}"
            return f"{words}; {fix}, or confirm it with reward.correct_term=sum" if len(weights) > 1 else None
        if self.correct_at > 1:  # which no term reaches alone
            fix += " reward.correct_at=1"
        if round(most, 9) < self.correct_at:
            return f"{name} gives {most:g} at most, so that nothing would be correct with {at}; {fix}"
        if round(most - weights[main], 9) >= self.correct_at:
            return f"{name}: a response is correct from {at} on, even without the largest term; {fix}"
        return None

    @field_validator("name")
    @classmethod
    def _reward_exists(cls, name: str) -> str:
        for part in terms(name):
            if part not in REWARDS and not re.fullmatch(FUNCTION, part):
                raise ValueError(f"expected {', '.join(REWARDS)}, or a function of yours as module:function")
        return name

    @model_validator(mode="after")
    def _raw_scores_and_ties_have_no_default_threshold(self) -> RewardConfig:
        is_unset = "correct_at" not in self.model_fields_set and not self.correct_term
        is_raw = self.judge and self.judge.is_unbounded and self.deciding_term in (None, "judge")
        if is_unset and (is_raw or len(terms(self.name)) > 1 and self.ambiguity):
            vars(self)["correct_at"] = None  # the section is frozen
        return self

    @model_validator(mode="after")
    def _settings_fit_the_reward(self) -> RewardConfig:
        if self.lenient and "math" not in terms(self.name):
            raise UserError(f"reward.lenient=true is for reward.name=math, not for {self.name}; use false")
        always_grades = self.name in REGISTRY and REGISTRY[self.name].grades_truncated
        if always_grades and self.truncated_score is not None:
            raise UserError(f"reward.truncated_score: reward.name={self.name} grades truncated responses; remove it")
        if self.grade_truncated and not (always_grades or gives_scores(self.name)):
            raise UserError(f"reward.grade_truncated is for a function of yours, not for {self.name}; remove it")
        if self.correct_term not in (None, "sum", *terms(self.name)):
            raise UserError(
                f"reward.correct_term={self.correct_term} is not a term of reward.name; use "
                f"{', '.join(terms(self.name))} or sum"
            )
        if self.correct_term and self.correct_at is None:
            raise UserError(f"reward.correct_term={self.correct_term} needs a threshold; set reward.correct_at")
        if self.grade_truncated and self.truncated_score is not None:
            raise UserError("reward.truncated_score and reward.grade_truncated=true both score truncation; remove one")
        if "judge" in terms(self.name) and self.judge is None:
            raise UserError(f"reward.name={self.name} needs a server; set reward.judge.url and reward.judge.model")
        for name, is_set in (("judge", self.judge is not None), ("code", self.code != CodeConfig())):
            if is_set and name not in terms(self.name):
                raise UserError(f"reward.{name} is set, but reward.name={self.name} doesn't use it; remove it")
        return self
