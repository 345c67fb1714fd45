"""Translate a job of TRL's SFTTrainer or DPOTrainer."""

import re
from collections.abc import Callable
from pathlib import Path

from megarl.commands.migration import common, trl, trl_keys
from megarl.commands.migration.draft import Draft
from megarl.commands.migration.reading import Settings
from megarl.commands.migration.releases import VERSION_KEY, Release
from megarl.commands.migration.source import Source
from megarl.commands.migration.trl_offline_keys import KEYS, OF_DPO, OF_SFT
from megarl.config.combined import USUAL_MICRO_BATCH_TOKENS
from megarl.data.columns import Row

RowFinder = Callable[[str], Row | None]  # a data set's first row; None: it isn't here

_COMMAND = re.compile(r"\btrl[ .](?:scripts\.)?(sft|dpo)\b|\b(sft|dpo)\.py\b")
_ONLY_GRPO = trl_keys.DEFAULTS.keys() - KEYS["sft"].defaults.keys() - KEYS["dpo"].defaults.keys()
_ONLY_GRPO -= {*KEYS["sft"].irrelevant, *KEYS["dpo"].irrelevant, *KEYS["dpo"].fixed}
_HISTORY = {"bf16": trl_keys.HISTORY["bf16"]}


def job_of(path: Path, settings: Settings) -> str:
    """Return the job of a file of TRL: by its keys, else by the command in it, else by its name."""
    keys = settings.keys()
    if keys & _ONLY_GRPO or any(key.startswith(("reward_", "vllm_")) for key in keys):
        return "train"
    if keys & OF_SFT:
        return "sft"
    if keys & OF_DPO or {"beta", "max_length"} <= keys:
        return "dpo"
    if command := _COMMAND.search(path.read_text(errors="replace")):
        return command[1] or command[2]
    named = {*re.findall("[a-z]+", path.stem.lower())} & {"sft", "dpo"}
    return named.pop() if len(named) == 1 else "train"


def translate(job: str, file: str, settings: Settings, find_images: common.ImageFinder, find_row: RowFinder) -> Draft:
    draft = Draft(source := Source(file, settings, KEYS[job]))
    release = Release(source, _HISTORY, source.optional(VERSION_KEY, str) or "", trl_keys.OLDEST)
    draft.set("run.job", job)
    trl.translate_run(draft, updates=1)
    trl.translate_model(draft)
    row = _data(draft, find_row)
    common.images(draft, find_images)
    _batch(draft)
    _length(draft, row)
    if job == "sft":
        _sft_targets(draft, row)
    else:
        _dpo_loss(draft)
    _validation(draft)
    trl.translate_optimizer(draft, updates=1)
    common.trackers(draft, "report_to", logs_responses=False)
    trl.translate_recompute(draft)
    draft.steps.append(f"Train with megarl {job}.")
    draft.differences += release.differences
    draft.assumed, draft.ignored = [*release.assumed()], source.ignored()
    return draft


def _data(draft: Draft, find_row: RowFinder) -> Row | None:
    """Set the rows' source, and whether they get the chat template. Return the first row, if it is here."""
    source = draft.source
    row = find_row(draft.copy("data.train", "dataset_name", str))
    if subset := source.optional("dataset_config", str):
        draft.set("data.subset", subset, "dataset_config")
    draft.copy("data.train_split", "dataset_train_split", str)
    if row is None:
        draft.steps.append("If the prompts are texts, not conversations, set data.chat_template=false.")
    else:
        draft.set("data.chat_template", _has_messages(row), why="TRL applies it to conversations, and not to texts")
    return row


def _has_messages(row: Row) -> bool:
    return any(isinstance(row.get(name), list) for name in ("messages", "conversations", "prompt", "chosen"))


def _is_text(draft: Draft, row: Row | None) -> bool:
    """Return whether the rows are known to be texts that sft trains whole."""
    if draft.values["run.job"] != "sft" or row is None:
        return False
    return not _has_messages(row) and "prompt" not in row


def _batch(draft: Draft) -> None:
    source = draft.source
    if source.optional("num_processes", int) is None:
        source.refuse("num_processes", "TRL's batch size depends on the GPUs that train; append num_processes=N")
    rows = source.count("num_processes") * source.count(trl.PER_DEVICE) * source.count(trl.ACCUMULATION)
    draft.set("schedule.prompts_per_step", rows, trl.PER_DEVICE, "num_processes", trl.ACCUMULATION)
    draft.differences.append("The last rows of an epoch, too few for a step, are left out.")


def _length(draft: Draft, row: Row | None) -> None:
    has_earlier_name = draft.values["run.job"] == "sft" and "max_seq_length" in draft.source.settings
    key = "max_seq_length" if has_earlier_name else "max_length"
    length = draft.source.optional(key, int)
    if length is None:
        return
    if _is_text(draft, row):
        draft.set("data.max_sequence_tokens", length, key)
        draft.differences.append(f"Texts above {key} are cut into pieces, and all pieces are trained on.")
    else:
        draft.differences.append(
            f"Rows above {key}={length} are trained whole, not truncated; data.max_sequence_tokens would drop them."
        )
    together = 2 * length if draft.values["run.job"] == "dpo" else length
    if together > USUAL_MICRO_BATCH_TOKENS:
        draft.set("learner.micro_batch_tokens", together, key, why="room for the longest row")


def _sft_targets(draft: Draft, row: Row | None) -> None:
    source = draft.source
    if source.get("dataset_text_field", str) != "text" or _is_text(draft, row):
        draft.copy("data.text_key", "dataset_text_field", str)
    if row is not None and "prompt" in row:
        draft.set("data.assistant_turns", "last", why="TRL trains on the completion alone")
    if source.optional("completion_only_loss", bool) is False:
        draft.differences.append("Prompts are not in the loss, although completion_only_loss=false.")
    may_be_conversation = row is None or _has_messages(row) and "prompt" not in row
    if not source.get("assistant_only_loss", bool) and may_be_conversation:
        draft.differences.append("Only the assistant's turns are in the loss, as with assistant_only_loss=true.")
    if source.get("packing", bool):
        draft.differences.append(
            "schedule.prompts_per_step counts rows, not packed sequences: multiply it by the rows that fill max_length."
        )


def _dpo_loss(draft: Draft) -> None:
    source = draft.source
    draft.copy("dpo.beta", "beta", float)
    if source.either("loss_type", str, list) not in ("sigmoid", ["sigmoid"], None):
        source.refuse("loss_type", "megarl has no equivalent; it translates sigmoid")
    if smoothing := source.get("label_smoothing", float):
        draft.differences.append(
            f"TRL {trl_keys.VERSION}'s sigmoid loss ignores label_smoothing, and so does this config; to smooth the "
            f"labels, set dpo.label_smoothing={smoothing:g}."
        )


def _validation(draft: Draft) -> None:
    source = draft.source
    if not source.choice("eval_strategy", {"no": False, False: False, "steps": True, "epoch": True}):
        return
    draft.copy("data.validation", "dataset_name", str)
    draft.copy("data.eval_split", "dataset_test_split", str)
    draft.set("data.decontaminate", False, why="copies of held-out rows are trained on, as in the source")
    common.periodically(draft, "evaluate", trl.interval(draft, "eval", updates=1), "eval_strategy")
    if source.hint("load_best_model_at_end", bool):
        draft.set("run.keep_best", "validation/loss", "load_best_model_at_end")
        draft.differences.append("hf/ has the last model; `megarl convert to-hf` exports the best checkpoint.")
