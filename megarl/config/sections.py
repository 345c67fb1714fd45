"""The sections of a configuration and their keys.

Mistakes that show without a model or data set are refused here, in one line that names the key and what would be legal
(`UserError`).
"""

from __future__ import annotations

import re
import unicodedata
from os.path import expanduser
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    Field,
    field_serializer,
    field_validator,
    model_validator,
)

from megarl.algorithms.recipe import Recipe
from megarl.algorithms.recipes import RECIPES
from megarl.config.contradictions import contradictions
from megarl.config.evaluation_sets import EvalSet, eval_sets, expanded
from megarl.config.learner import LearnerConfig as LearnerConfig
from megarl.config.learner import LoraConfig as LoraConfig
from megarl.config.section import Section as Section
from megarl.config.shipped import BUILT_IN, BUILT_IN_MODEL
from megarl.plugins.loader import FUNCTION, gives_scores, terms
from megarl.types import UserError

DEFAULT_RECIPE = "raft_pp"
ALONE = 0.9  # share of a GPU for an engine that has it alone
REWARDS = ("math", "countdown", "format")
ENVIRONMENTS = {"calculator": "megarl.environments.calculator:play"}
Precision = Literal["fp32", "bf16", "fp8"]


def place(text: str) -> str:
    """Return the path with ~ expanded; refuse an empty one, such as an unset shell variable gives."""
    if not text.strip() or "\0" in text:
        raise ValueError("names no file or folder")
    return expanduser(text)


PathText = Annotated[str, AfterValidator(place)]


class RunConfig(Section):
    """Where the run lives and how long it is."""

    dir: PathText = Field("runs/default", description="run folder: checkpoints, metrics, samples, logs, config")
    seed: int = Field(0, ge=0, lt=1 << 32, description="seeds the prompt order and every rollout")
    steps: int = Field(100, ge=1, description="training steps; one step is one batch of fresh rollouts")
    checkpoint_every: int = Field(50, ge=0, description="steps between checkpoints; 0: only at the end")
    keep_checkpoints: int = Field(2, ge=1, description="how many of the newest checkpoints to keep")
    checkpoint_format: Literal["auto", "fully_reshardable", "dp_reshardable"] = Field(
        "auto",
        description="optimizer state in checkpoints; fully_reshardable: gathered, resumes under any layout; "
        "dp_reshardable: each rank writes its own shard, TP sizes are fixed; auto: the first if it fits in RAM",
    )
    evaluate_every: int = Field(0, ge=0, description="steps between evaluations; 0: only before and after")
    track_kl: bool = Field(
        False, description="measure the KL to model.reference or, if null, to the policy that the run starts from"
    )
    export: bool = Field(True, description="write the trained model as a Hugging Face folder at the end")
    stall_minutes: float = Field(
        50, gt=0, description="minutes without progress after which the run ends, with a stack trace of every rank"
    )
    on_spike: Literal["warn", "skip", "stop"] = Field(
        "warn",
        description="if loss, KL, gradient norm or mismatch jumps far from recent steps; warn: say so; skip: also skip "
        "policy updates whose gradient norm jumps; stop: end the run without saving that step",
    )
    profile_steps: list[Annotated[int, Field(ge=1)]] | None = Field(
        None,
        min_length=2,
        max_length=2,
        description="[first, last] step that every rank and engine traces, into profile/, for Perfetto",
    )
    prometheus_port: int | None = Field(
        None, ge=1, lt=65536, description="port on rank 0's node that serves the last step's metrics to Prometheus"
    )
    prometheus_address: str | None = Field(
        None, description="address that the exporter listens on; null: loopback on one node, all interfaces on several"
    )
    wandb_project: str | None = Field(None, description="also log to this Weights & Biases project")

    @field_validator("profile_steps")
    @classmethod
    def _from_the_first_to_the_last(cls, steps: list[int] | None) -> list[int] | None:
        if steps and steps[0] > steps[1]:
            raise ValueError(f"ends before it begins; use {steps[::-1]}")
        return steps

    def is_due(self, done: int, every: int) -> bool:
        """Whether something that happens `every` so many steps (0: never) happens after `done` steps."""
        return every > 0 and done % every == 0


class ModelConfig(Section):
    """The policy's starting point."""

    path: PathText = Field(
        description="Hugging Face folder of a Llama, Mistral, Qwen, Gemma 3, GLM-4 or gpt-oss model, with its "
        "tokenizer; built-in: the quick start's model"
    )
    precision: Precision = Field(
        "fp32", description="precision of learner and engines; fp8: in the learner only, the rest is bf16"
    )
    reference: PathText | None = Field(
        None,
        description="reference model of the KL: a Hugging Face folder with the same tokenizer, e.g. a teacher's; null: "
        "the policy that the run starts from",
    )

    @field_validator("path", "reference")
    @classmethod
    def _find_built_in(cls, path: str | None) -> str | None:
        return str(BUILT_IN_MODEL) if path == BUILT_IN else path

    @field_serializer("path", "reference")
    def _as_given(self, path: str | None) -> str | None:
        return BUILT_IN if path == str(BUILT_IN_MODEL) else path


class DataConfig(Section):
    """Problems and how they become prompts."""

    train: str | dict[str, float] = Field(
        description="arithmetic (built in) | a .jsonl or .parquet file, or a folder or pattern (data/*.jsonl) of them"
        " | a known set (gsm8k, math, numina) | another hub data set | several: {SOURCE: its share of every step}"
    )
    train_split: str = Field("train", description="split of a hub data set to train on")
    train_limit: int | None = Field(None, ge=1, description="use the first N problems of each source")
    eval: str | list[str] | dict[str, str] | None = Field(
        None,
        description="held-out problems; null: none | same forms as train | a known set (math500, minerva,"
        " olympiadbench, gsm8k, aime24, aime25, amc23) | NAME=SOURCE: the set NAME, from this file or hub data set"
        " | several: a list of these, or {NAME: SOURCE}",
    )
    eval_split: str = Field("test", description="split of a hub data set to evaluate on, unless it is a known one")
    eval_limit: int | None = Field(None, ge=1, description="use the first N problems of each set")
    subset: str | None = Field(None, description="configuration name of a hub data set, e.g. main")
    prompt_key: str = Field("question", description="column of the problem: a text, or messages with role and content")
    answer_key: str | None = Field(
        "answer",
        description="column of the reference answer (sft: of the response); a.b is b in column a; null: none, if your "
        "own reward, format or an environment judges without one",
    )
    answer_pattern: str | None = Field(
        None, description="regular expression whose group 1 extracts the answer from its column"
    )
    columns: list[str] = Field(
        [], description="further columns for your own reward function or environment; a.b as in answer_key"
    )
    prompt_template: str = Field("{problem}", description="text of the user message")
    system_prompt: str | None = Field(
        None,
        description="text of the system message, for rows without their own; without a chat template it precedes the "
        "problem",
    )
    chat_template: bool = Field(False, description="wrap the prompt in the tokenizer's chat template")
    chat_template_kwargs: dict[str, bool | int | float | str] = Field(
        {}, description="values for the chat template's own switches, e.g. {enable_thinking: false}"
    )
    max_prompt_tokens: int = Field(1024, ge=1, description="longer prompts are dropped and counted")

    @property
    def train_shares(self) -> dict[str, float]:
        """The sources of training problems, each with its share of every step."""
        return self.train if isinstance(self.train, dict) else {self.train: 1.0}

    @property
    def eval_sets(self) -> list[EvalSet]:
        """The evaluation sets, in the order given."""
        return eval_sets(self.eval)

    @field_validator("train", mode="before")
    @classmethod
    def _sources_have_shares(cls, value: Any) -> Any:
        if isinstance(value, str):
            return place(value)
        shares = value.values() if isinstance(value, dict) else ()
        if not shares or not all(isinstance(x, int | float) and not isinstance(x, bool) and x > 0 for x in shares):
            raise ValueError("expected a data set, or {source: its share of a step, a number above 0}")
        return {place(str(source)): float(share) for source, share in value.items()}

    @field_validator("columns")
    @classmethod
    def _columns_have_names(cls, columns: list[str]) -> list[str]:
        names = [column.rpartition(".")[2] for column in columns]
        if twice := [column for column, name in zip(columns, names, strict=True) if names.count(name) > 1]:
            raise ValueError(f"{' and '.join(twice)} would have one name; take the column that holds both")
        return columns

    @field_validator("eval", mode="before")
    @classmethod
    def _evaluation_sets_have_names(cls, value: Any) -> Any:
        chosen = list(value.items()) if isinstance(value, dict) else value if isinstance(value, list) else [value]
        texts = [text for part in chosen for text in (part if isinstance(part, tuple) else [part])]
        if value is not None and (not texts or not all(isinstance(text, str) and text for text in texts)):
            raise ValueError("expected a data set, a list of them, or {name: source}")
        names = [one.name for one in eval_sets(value)]
        if wrong := [name for name in names if name == "mean" or not re.fullmatch(r"[\w.-]+", name)]:
            raise ValueError(f"{wrong[0]} can't be the name of a set; use letters, digits, _, - and ., and not mean")
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"{twice[0]} is given twice; name them apart, e.g. {twice[0]}_b=SOURCE")
        return value

    @field_validator("eval")
    @classmethod
    def _home_is_expanded(cls, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: expanduser(source) for name, source in value.items()}
        return [expanded(text) for text in value] if isinstance(value, list) else value and expanded(value)

    @field_validator("answer_pattern")
    @classmethod
    def _pattern_compiles(cls, pattern: str | None) -> str | None:
        if pattern is not None:
            try:
                groups = re.compile(pattern).groups
            except re.error as error:
                raise ValueError(f"not a regular expression ({error})") from error
            if groups < 1:
                raise ValueError("needs one group, e.g. '#### (.*)'")
        return pattern

    @field_validator("prompt_template")
    @classmethod
    def _template_has_problem(cls, template: str) -> str:
        if "{problem}" not in template:
            raise ValueError("must contain {problem}")
        if any(unicodedata.category(character) == "Cc" and character not in "\n\r\t" for character in template):
            raise ValueError("has a control character; YAML reads \\b in double quotes as one: use single quotes")
        return template


class RolloutConfig(Section):
    """Generation with vLLM."""

    engines: int = Field(1, ge=1, description="vLLM engines, one process each, assigned to the nodes in turn")
    placement: Literal["colocated", "disaggregated", "ray"] = Field(
        "colocated",
        description="where engines run; colocated: on the ranks' GPUs, asleep while the learner works (unless "
        "schedule.max_staleness is above 0); disaggregated: on other GPUs of these nodes; ray: on the nodes of a Ray "
        "cluster (RAY_ADDRESS)",
    )
    tensor_parallel_size: int = Field(1, ge=1, description="GPUs per engine")
    temperature: float = Field(1.0, gt=0, le=2, description="sampling temperature, also of the learner's log-probs")
    top_p: float = Field(1.0, gt=0, le=1, description="sample from the likeliest tokens of this probability; 1: off")
    top_k: int = Field(0, ge=0, description="sample from this many likeliest tokens; 0: off")
    allow_truncated_sampling: bool = Field(False, description="allow top_p < 1 or top_k > 0 with importance ratios")
    max_response_tokens: int = Field(1024, ge=1, description="length limit; longer responses are truncated")
    max_sequences: int = Field(256, ge=1, description="sequences that an engine decodes at a time")
    gpu_memory_utilization: float | None = Field(
        None, gt=0, lt=1, description="share of a GPU's memory per engine; null: 0.4 if colocated, else 0.9 (GPU only)"
    )
    enforce_eager: bool = Field(
        False, description="do without CUDA graphs: ready up to a minute sooner, slower to generate (GPU only)"
    )
    kv_cache_gib: int = Field(1, ge=1, description="size of an engine's KV cache (CPU only)")
    weight_update: Literal["drain", "in_flight"] = Field(
        "drain",
        description="with schedule.max_staleness; drain: new weights wait until the responses in progress are "
        "finished; in_flight: they interrupt these responses, which continue with the new weights",
    )
    stall_seconds: float = Field(
        300, gt=0, description="kill and restart an engine that has work but sends nothing for this long"
    )
    bucket_mib: int = Field(256, ge=1, description="approximate size of the buckets in which weights are sent")
    verify_every: int = Field(
        50,
        ge=0,
        description="weight updates between two tensor-by-tensor checks that engines hold the weights they were sent; "
        "0: only after an engine's start",
    )
    damaged_weights: Literal["end", "reload"] = Field(
        "end",
        description="if a check of verify_every fails; end: end the run; reload: say so, send the weights again and go "
        "on, though samples since the previous check may come from damaged weights",
    )
    max_logprob_difference: float | None = Field(
        None, gt=0, description="stop above this mean |log-prob difference| of engine and learner; null: by precision"
    )


class RewardConfig(Section):
    """The verifier."""

    name: str = Field(
        "math",
        description="math | countdown | format | module:function of yours | a weighted sum: math + 0.2 * format",
    )
    correct_at: float = Field(
        1.0,
        description="score from which a response counts as correct, in filters and pass rates; for a sum, or your own "
        "function or environment",
    )
    grade_truncated: bool = Field(
        False, description="let your function judge truncated and empty responses too; false: they are worth 0"
    )
    lenient: bool = Field(
        False, description="math: without a box, take the last expression, as the paper's grader does"
    )
    workers: int | None = Field(
        None, ge=1, description="processes that check answers with computer algebra; null: one for every four cores"
    )
    cpu_seconds: float = Field(2.0, gt=0, description="limit of CPU time for one answer")
    memory_mib: int = Field(2048, ge=512, description="limit of a worker's address space")
    recycle_after: int = Field(2000, ge=1, description="answers that a worker checks before a fresh one replaces it")

    @field_validator("name")
    @classmethod
    def _reward_exists(cls, name: str) -> str:
        for part in terms(name):
            if part not in REWARDS and not re.fullmatch(FUNCTION, part):
                raise ValueError(f"there is {', '.join(REWARDS)}, or a function of yours as module:function")
        return name

    @model_validator(mode="after")
    def _lenience_is_for_math(self) -> RewardConfig:
        if self.lenient and "math" not in terms(self.name):
            raise UserError(f"reward.lenient=true is for reward.name=math, not for {self.name}; use false")
        if self.grade_truncated and not gives_scores(self.name):
            raise UserError(f"reward.grade_truncated is for a function of yours, not for {self.name}; remove it")
        return self


class EnvironmentConfig(Section):
    """The code that answers the policy, for responses of several turns."""

    name: str | None = Field(
        None,
        description="module:function of yours, `async def play(episode)` | calculator (for the built-in arithmetic) | "
        "null: responses have one turn",
    )
    seconds: float = Field(60, gt=0, description="limit for the environment's answer; slower episodes leave the loss")

    @field_validator("name")
    @classmethod
    def _environment_exists(cls, name: str | None) -> str | None:
        if name is not None and name not in ENVIRONMENTS and not re.fullmatch(FUNCTION, name):
            raise ValueError(f"there is {', '.join(ENVIRONMENTS)}, or a function of yours as module:function")
        return name


class ScheduleConfig(Section):
    """How many samples and policy updates a step has."""

    prompts_per_step: int = Field(1024, ge=1, description="problems that a step samples responses to")
    samples_per_prompt: int = Field(4, ge=1, description="responses to each problem: its group")
    minibatch_prompts: int | None = Field(
        None, ge=1, description="prompts per optimizer update; null: all of the step's"
    )
    epochs: int = Field(1, ge=1, description="passes over a step's samples")
    reference_every: int = Field(
        0, ge=0, description="steps after which the current policy becomes the KL's reference; 0: never"
    )
    max_staleness: int = Field(
        0,
        ge=0,
        description="steps that generation may run ahead of learning; 0: the current policy samples everything",
    )
    partial_rollouts: int | None = Field(
        None,
        ge=1,
        description="tokens after which an unfinished response no longer holds up new weights but continues with them; "
        "null: every response is sampled by one version, or as rollout.weight_update says",
    )


class OptimConfig(Section):
    """AdamW."""

    lr: float = Field(1e-6, ge=0, description="learning rate")
    lr_schedule: Literal["constant", "cosine"] = Field("constant", description="learning rate's course over run.steps")
    warmup_steps: int = Field(0, ge=0, description="steps of linear warm-up")
    min_lr_ratio: float = Field(0.0, ge=0, le=1, description="cosine ends at this fraction of lr")
    beta1: float = Field(0.9, ge=0, lt=1, description="decay of the gradients' running mean")
    beta2: float = Field(0.999, ge=0, lt=1, description="decay of the squared gradients' running mean")
    eps: float = Field(1e-8, gt=0, description="added to the update's divisor")
    weight_decay: float = Field(
        0.01, ge=0, description="an update shrinks all weights, norms and biases too, by lr times this share"
    )
    grad_clip: float = Field(1.0, gt=0, description="maximum gradient norm")
    max_refused_updates: int = Field(
        3,
        ge=0,
        description="updates in a row that may be skipped for a gradient that isn't finite; one more ends the run",
    )


class CriticConfig(Section):
    """The value model of baseline=critic; its other settings are those of optim."""

    lr: float = Field(1e-5, ge=0, description="learning rate")
    warmup_steps: int = Field(0, ge=0, description="steps of linear warm-up")
    head_start_steps: int = Field(0, ge=0, description="steps at the start in which only the critic learns")


class EvalConfig(Section):
    """avg@k and pass@k on held-out prompts."""

    samples_per_prompt: int = Field(8, ge=1, description="responses to each problem: the k of avg@k and pass@k")
    temperature: float = Field(
        1.0,
        ge=0,
        le=2,
        description="sampling temperature; 0: the likeliest token; rollout.temperature, top_p and top_k don't apply",
    )
    max_response_tokens: int | None = Field(None, ge=1, description="length limit; null: that of rollout")
    problems_per_batch: int = Field(
        64, ge=1, description="megarl eval saves results, and can resume, after each batch of so many problems"
    )


class Config(Section):
    run: RunConfig = RunConfig()
    model: ModelConfig
    data: DataConfig
    setting: Literal["none", "paper", "minimal_rl"] = Field(
        "none", description="published values for unset keys; paper: from its text; minimal_rl: from its scripts"
    )
    recipe: Recipe = RECIPES[DEFAULT_RECIPE]
    schedule: ScheduleConfig = ScheduleConfig()
    optim: OptimConfig = OptimConfig()
    critic: CriticConfig = CriticConfig()
    learner: LearnerConfig = LearnerConfig()
    rollout: RolloutConfig = RolloutConfig()
    environment: EnvironmentConfig = EnvironmentConfig()
    reward: RewardConfig = RewardConfig()
    eval: EvalConfig = EvalConfig()

    @model_validator(mode="after")
    def _sections_fit(self) -> Config:
        for contradiction in contradictions(self):
            raise UserError(contradiction)
        return self

    @property
    def updates_per_step(self) -> int:
        """Optimizer updates in one step when no mini-batch is filtered away."""
        prompts = self.schedule.prompts_per_step
        return self.schedule.epochs * -(-prompts // (self.schedule.minibatch_prompts or prompts))

    @property
    def critic_optim(self) -> OptimConfig:
        return self.optim.model_copy(update={"lr": self.critic.lr, "warmup_steps": self.critic.warmup_steps})

    @property
    def engines_sleep(self) -> bool:
        """Whether engines and learner take turns with their GPUs."""
        return self.rollout.placement == "colocated" and not self.schedule.max_staleness

    @property
    def engine_share(self) -> float:
        """The share of a GPU's memory that each engine on it gets."""
        usual = 0.4 if self.rollout.placement == "colocated" else ALONE
        return self.rollout.gpu_memory_utilization or usual

    @property
    def lends_memory(self) -> bool:
        """Whether the learner lends its GPU memory to the engines in their turn."""
        return self.engines_sleep and self.learner.offload != "none"

    @property
    def max_sequence_tokens(self) -> int:
        return self.data.max_prompt_tokens + max(self.rollout.max_response_tokens, self.eval.max_response_tokens or 0)
