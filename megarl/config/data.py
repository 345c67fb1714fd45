"""The config section `data`."""

import re
import unicodedata
from os.path import expanduser
from typing import Any, Literal

from pydantic import Field, field_validator

from megarl.config.evaluation_sets import EvalSet, eval_sets, expanded
from megarl.config.section import PathText, Runtime, Section, TrainingOnly, data_source
from megarl.types import UserError

SFT_LIMITS = {"response": "rollout.max_response_tokens", "prompt": "data.max_prompt_tokens"}


class DataConfig(Section):
    """Problems and how they become prompts."""

    train: TrainingOnly[str | list[str] | dict[str, float]] = Field(
        description="a file, folder, pattern or hub data set, or a list or weighted mapping of these; see "
        "docs/data.md#sources"
    )
    train_split: TrainingOnly[str] = Field("train", description="split of a hub data set or folder to train on")
    train_limit: TrainingOnly[int | None] = Field(None, ge=1, description="use the first N problems of each source")
    shuffle: TrainingOnly[bool] = Field(True, description="reshuffle in every epoch; false: keep the source's order")
    eval: str | list[str] | dict[str, str] | None = Field(
        None,
        description="held-out problems: sources as for train, or known sets such as math500; null: none; see "
        "docs/evaluation.md#evaluation-sets",
    )
    decontaminate: TrainingOnly[bool] = Field(
        True,
        description="leave copies of evaluation problems out of training; false: keep them, and report their number "
        "beside the score",
    )
    eval_split: str = Field("test", description="split of a hub data set or folder to evaluate on")
    eval_limit: int | None = Field(None, ge=1, description="use the first N problems of each set")
    validation: str | None = Field(
        None,
        description="sft, dpo: held-out rows for the validation metrics, read like train with eval_split and "
        "eval_limit; null: none",
    )
    subset: str | None = Field(None, description="configuration name of a hub data set, e.g. main")
    prompt_key: str = Field("question", description="column of the problem: a text, or messages with role and content")
    answer_key: str | None = Field(
        "answer",
        description="column of the ground truth (sft: of the response); a.b is b in column a; null: none, if your "
        "own reward, format or an environment judges without one",
    )
    text_key: TrainingOnly[str | None] = Field(
        None, description="sft: column of texts to train whole; null: `text`, in rows that have no other layout"
    )
    chosen_key: TrainingOnly[str] = Field("chosen", description="dpo: column of the preferred response")
    rejected_key: TrainingOnly[str] = Field("rejected", description="dpo: column of the other response")
    answer_pattern: str | None = Field(
        None, description="regular expression whose group 1 extracts the answer from its column; not for sft"
    )
    auto_format: bool = Field(
        True,
        description="add what a prompt lacks: lettered options, the signature that tests call, the column system, "
        "or for sft the columns input and history",
    )
    options_key: str | None = Field(None, description="column of a row's options; null: a published layout")
    choice_answer: Literal["auto", "letter", "text", "index0", "index1"] = Field(
        "auto",
        description="how a ground truth names an option: by letter, by text, or by an index from 0 or 1; auto: as each "
        "source's rows show",
    )
    list_answer: Literal["all", "any", "sequence"] | None = Field(
        None,
        description="math: what a ground truth that is a list requires; see docs/data.md#lists-as-ground-truths",
    )
    columns: list[str] = Field(
        [], description="columns that every training row must have; a reward or environment gets a.b as b"
    )
    prompt_template: str = Field(
        "{problem}", description="text of the user message, with {problem} and any {row.COLUMN}"
    )
    system_prompt: str | None = Field(
        None,
        description="text of the system message, for rows without their own; without a chat template it precedes the "
        "problem",
    )
    chat_template: bool | None = Field(
        None,
        description="wrap the prompt in the tokenizer's chat template; null: by model and prompts; see "
        "docs/data.md#columns",
    )
    chat_template_kwargs: dict[str, bool | int | float | str] = Field(
        {}, description="values of the chat template's variables, e.g. {enable_thinking: false}"
    )
    chat_rendering: Literal["vllm", "transformers"] = Field(
        "vllm",
        description="vllm: tools, tool results and agents' requests read as `vllm serve` renders them; transformers: "
        "as the chat template alone writes them",
    )
    assistant_turns: Literal["last", "all"] = Field(
        "all", description="sft: which assistant messages of a conversation are trained on, unless a loss flag is 0"
    )
    conversations_as_problems: TrainingOnly[bool] = Field(
        False,
        description="sft, dpo: apply prompt_template, system_prompt, max_prompt_tokens and "
        "rollout.max_response_tokens to whole conversations too",
    )
    max_sequence_tokens: TrainingOnly[int | None] = Field(
        None,
        ge=4,
        description="sft, dpo: longer rows are dropped, and longer texts are cut into pieces; null: what fits the "
        "model and learner.micro_batch_tokens",
    )
    sft_limits: TrainingOnly[list[Literal["prompt", "response"]] | None] = Field(
        None,
        description="sft, dpo: which of max_prompt_tokens and rollout.max_response_tokens drop solutions although they "
        "have their default values; null: those that the config sets",
    )
    max_prompt_tokens: int = Field(1024, ge=1, description="longer training prompts are dropped and counted")
    images: bool = Field(False, description="rows and tools may have images; loads the model's vision encoder, frozen")
    image_key: str | None = Field(None, description="column of a row's image or images; null: `images` or `image`")
    image_processor: dict[str, Any] = Field(
        {}, description="changes to the model's image processor, e.g. {do_image_splitting: false}"
    )
    image_alpha: Literal["white", "discard"] = Field(
        "white", description="transparent pixels; white: on white, as in vLLM; discard: opaque, as in transformers"
    )
    max_image_pixels: Runtime[int] = Field(2**26, ge=1, description="an image with more pixels is refused")
    image_cache: Runtime[PathText | None] = Field(
        None,
        description="folder for images that rows and tools give as bytes, which every node must see; null: "
        "~/.cache/megarl/images",
    )

    @property
    def train_shares(self) -> dict[str, float]:
        """The sources of training problems, each with its share of the prompts."""
        if isinstance(self.train, list):
            return {" + ".join(self.train): 1.0}
        return self.train if isinstance(self.train, dict) else {self.train: 1.0}

    @property
    def has_templates(self) -> bool:
        return self.prompt_template != "{problem}" or bool(self.system_prompt)

    def without_templates(self) -> DataConfig:
        """Return the section for the rows that are trained as they are written."""
        return self.model_copy(update={"prompt_template": "{problem}", "system_prompt": None})

    @property
    def eval_sets(self) -> list[EvalSet]:
        """The evaluation sets, in the order given."""
        return eval_sets(self.eval)

    @field_validator("train", mode="before")
    @classmethod
    def _sources_have_shares(cls, value: Any) -> Any:
        if isinstance(value, str):
            return data_source(value, "data.train")
        if hasattr(value, "to_parquet") or isinstance(value, list) and any(isinstance(row, dict) for row in value):
            raise UserError("data.train holds rows, which ranks can't read; write them to a file, and name it")
        if isinstance(value, list) and value and all(isinstance(source, str) for source in value):
            return [data_source(source, "data.train") for source in value]
        shares = value.values() if isinstance(value, dict) else ()
        if not shares or not all(isinstance(x, int | float) and not isinstance(x, bool) and x > 0 for x in shares):
            raise ValueError("expected a data set, a list of them, or {source: its share, a number above 0}")
        return {data_source(str(source), "data.train"): float(share) for source, share in value.items()}

    @field_validator("validation")
    @classmethod
    def _validation_is_a_place(cls, value: str | None) -> str | None:
        return value and data_source(value, "data.validation")

    @field_validator("columns")
    @classmethod
    def _columns_have_names(cls, columns: list[str]) -> list[str]:
        names = [column.rpartition(".")[2] for column in columns]
        if twice := [column for column, name in zip(columns, names, strict=True) if names.count(name) > 1]:
            raise ValueError(f"{' and '.join(twice)} would get the same name; list their parent column instead")
        return columns

    @field_validator("eval", mode="before")
    @classmethod
    def _evaluation_sets_have_names(cls, value: Any) -> Any:
        chosen = list(value.items()) if isinstance(value, dict) else value if isinstance(value, list) else [value]
        texts = [text for part in chosen for text in (part if isinstance(part, tuple) else [part])]
        if value is not None and (not texts or not all(isinstance(text, str) and text for text in texts)):
            raise ValueError("expected a data set, a list of them, or {name: source}")
        for eval_set in eval_sets(value):
            data_source(eval_set.source, "data.eval")
        names = [one.name for one in eval_sets(value)]
        if wrong := [name for name in names if name == "mean" or not re.fullmatch(r"[\w.-]+", name)]:
            raise ValueError(f"{wrong[0]} can't be the name of a set; use letters, digits, _, - and ., and not mean")
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"{twice[0]} is given twice; give them different names, e.g. {twice[0]}_b=SOURCE")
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
        if "{problem}" not in template and "{row." not in template:
            raise ValueError("must contain {problem}, or a column as {row.NAME}")
        if any(unicodedata.category(character) == "Cc" and character not in "\n\r\t" for character in template):
            raise ValueError("has a control character; YAML reads \\b in double quotes as one: use single quotes")
        return template
