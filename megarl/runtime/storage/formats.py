"""The formats of stored folders, and their migration.

1  release a33da4c
2  release 3eeac77: the recipe has `rejection`, and cispo a lower bound; samples have `reward` and `weight_versions`
3  release f13e57b: config.yaml states `format_version`
4  release 46ba7b60: a reward model gives raw scores, unless reward.judge.probabilities is set
5  releases 7fd5525d to 970f1acd
6  release eabfa9ae: inputs.json states its format and releases, and has fingerprints of the data's source files; an
   evaluation stores its samples as a run does, one on each line, and a sample without a score has a null reward
7  config.yaml has the provenance of its settings; a mirror has an index of its records; tracker_ids.json;
   run.job

The `migrate_` functions change no file, so reports, exports and conversions only read. A folder that is continued by
another release gets `upgrade_run` or `upgrade_evaluation` once, under its lock. It keeps its state and its settings,
but no old behaviour.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from megarl.runtime.files import fingerprint, read_json, write_whole
from megarl.runtime.libraries.versions import version_line
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.secrets import redacted
from megarl.runtime.messages.terminal import warn
from megarl.runtime.storage.lease import fence
from megarl.runtime.storage.records import JOURNAL_FILES, config_file, new_history
from megarl.sample_endings import Ending, ending_from
from megarl.types import Image, UserError

FORMAT_VERSION = 7
KEY, BEGAN_WITH, WRITTEN_BY = "format_version", "began_with", "written_by"
SOURCE = " (source)"  # ends the name of a data file's hash, or a hub data set's commit, in inputs.json
UNKNOWN_SOURCE = "unknown"  # the value for rows from a pipe or from another package's code
Inputs = Mapping[str, str]  # the contents of inputs.json
# Every recorded recipe has all of these; no recipe can use them all, so a hand-written one doesn't.
_RECORDED = {"base", "gae_lambda", "sapo_tau_positive", "ratio_cap", "dpo_beta"}
UNHASHED = [0, None]  # in files.json up to format 4: a failed read during a save left no size and no hash
_RECORDED_DATA = {"image_cache", "image_alpha", "options_key", "choice_answer"}  # likewise, in format 6
_REJECTIONS = {"seq_reject": "sequence", "geo_reject": "geometric"}
_REMOVED = {("recipe", "call_convention"): "by_name", ("schedule", "replacements"): "per_slot"}  # -> today's behaviour
# Their default, null, gave wrong results. Without a recorded value they take today's default, or what the user gives.
_WRONG_NULLS = (("environment", "error_score"), ("environment", "timeout_score"), ("reward", "correct_term"))
_ENVIRONMENTS = ("name", "tools", "factory", "mcp_servers", "verifiers")
_CHECKS, _CALLS = "data (checked rows)", "reward calls (revision)"  # notes in inputs.json of format 5
_FIRST_NUMINA, _NUMINA = "RLHFlow/numia_prompt_dpo1", "ScaleML-RLHF/numina_math"  # up to edf48da, and since
_BEFORE_FORMAT_6 = "a release up to 970f1acd"
_OF_PROBLEMS = re.compile(r"data\.(train|eval)/")


def format_of(config: dict[str, Any]) -> int:
    """Return the version in which a config's plain values are written. Raises UserError for an unknown one."""
    recipe = config.get("recipe")
    if KEY not in config and isinstance(recipe, dict) and recipe.keys() >= _RECORDED:
        return 2 if "rejection" in recipe else 1
    version = config.get(KEY, FORMAT_VERSION)
    if type(version) is not int or not 1 <= version <= FORMAT_VERSION:
        raise UserError(f"{KEY}={version!r}, but this megarl reads 1 to {FORMAT_VERSION}; upgrade megarl")
    return version


def migrate_config(config: dict[str, Any]) -> dict[str, Any]:
    """Return plain values that mean today what these meant when they were recorded, without the version."""
    is_recorded = format_of(config) < 6 or _below(config, "data").keys() >= _RECORDED_DATA
    version, config = format_of(config), {key: value for key, value in config.items() if key != KEY}
    if is_recorded and (lora := _below(_below(config, "learner"), "lora")) and "tokens" not in lora:
        config["learner"] = config["learner"] | {"lora": lora | {"tokens": []}}  # its checkpoints have no such rows
    if is_recorded and (data := _below(config, "data")) and "sft_limits" not in data:
        config["data"] = data | {"sft_limits": []}  # a recorded default is no limit that the user has set
    if version >= 6:
        return config
    config = deepcopy(config)
    if version < 2 and (recipe := _below(config, "recipe")):
        recipe |= {"clip_low": 1.0} if recipe.get("clip") == "cispo" else {}  # the recorded 0.2 had no effect
        if rejection := _REJECTIONS.get(str(recipe.get("mismatch"))):
            recipe |= {"mismatch": "none", "rejection": rejection}
            recipe |= {f"rejection_{end}": recipe.pop(f"mismatch_{end}") for end in ("low", "high")}
    for task in (config, *_below(config, "tasks").values()) if version < 4 else ():
        if (judge := _below(_below(task, "reward"), "judge")).get("api") == "classify":
            judge.setdefault("probabilities", True)  # the scale of its reward.correct_at
    rewards = [_below(task, "reward") for task in (config, *_below(config, "tasks").values())]
    for server in (_below(config, "teacher"), *(_below(reward, "judge") for reward in rewards)):
        if server.get("api_key_variable") == "OPENAI_API_KEY":  # the default, which went to any URL
            server["api_key_variable"] = None
    if (model := _below(config, "model")).get("base"):  # it started from an adapter
        model.setdefault("adapter_processor", False)
        model.setdefault("merge_rounding", "stochastic" if model.get("precision") == "fp32" else "nearest")
    if "max_prompt_tokens" in _below(config, "data") and (evaluation := _below(config, "eval")):
        evaluation.setdefault("max_prompt_tokens", config["data"]["max_prompt_tokens"])  # its problems stay the same
    for section, key in _REMOVED:
        _below(config, section).pop(key, None)
    for section, key in _WRONG_NULLS:
        if _below(config, section).get(key) is None:
            _below(config, section).pop(key, None)
    return config


def migrate_job(config: dict[str, Any], record: Inputs) -> dict[str, Any]:
    """Return a recorded config with its job. Before run.job, sft read a whole conversation as it reads a problem."""
    run, data = _below(config, "run"), _below(config, "data")
    if record.get("command") != "sft" or "job" in run:
        return config
    has_templates = data.get("prompt_template", "{problem}") != "{problem}" or data.get("system_prompt")
    limits = {data.get("max_prompt_tokens"), _below(config, "rollout").get("max_response_tokens")}
    has_limits = data.get("sft_limits") or limits != {1024}
    data = data | {"conversations_as_problems": bool(has_templates or has_limits)}
    return config | {"run": run | {"job": "sft"}, "data": data}


def migrate_sources(config: dict[str, Any], record: Inputs) -> dict[str, Any]:
    """Return plain values in which `numina` is the hub id that the run of this record has read under that name."""
    is_evaluation = bool(record) and "command" not in record
    if is_evaluation or f"data/{_NUMINA} (revision)" in record or Path("numina").exists():
        return config
    if not is_outdated(record) and f"data/{_FIRST_NUMINA} (revision)" not in record:
        return config

    def renamed(source: Any) -> Any:
        if isinstance(source, dict):
            return {renamed(name): share for name, share in source.items()}
        if isinstance(source, list):
            return [*map(renamed, source)]
        return _FIRST_NUMINA if source == "numina" else source

    config = deepcopy(config)
    for task in (config, *_below(config, "tasks").values()):
        if "train" in (data := _below(task, "data")):
            data["train"] = renamed(data["train"])
    return config


def migrate_mirrored_config(file: Path, url: str) -> None:
    """Repair a config just downloaded from a mirror of format 6, which hid a key's text even in its own URL."""
    text = file.read_text(encoding="utf-8", errors="replace")
    repaired = re.sub(r"(?m)^  mirror: .*\*\*\*.*$", lambda _: f"  mirror: {json.dumps(url)}", text)
    if repaired != text:
        file.write_text(repaired, encoding="utf-8")


def earlier_tracker_id(folder: Path, tracker: str) -> str | None:
    """Return the id at wandb or mlflow that a run had before format 7: a hash of a token and of its folder's path."""
    if not (token := folder / f"{tracker}_id").is_file():
        return None
    digest = hashlib.blake2b(json.dumps([token.read_text(), str(folder)]).encode(), digest_size=8).digest()
    return f"{int.from_bytes(digest, 'big') >> 1:x}"


def migrate_origins(record: Inputs) -> dict[str, str]:
    """Return a record in which the commit of the set that `migrate_sources` renames has that set's name."""
    commit = record.get("data.train/numina (revision)")
    if commit and f"data/{_NUMINA} (revision)" not in record:
        return {**record, f"data/{_FIRST_NUMINA} (revision)": commit}
    return dict(record)


def _below(values: Any, key: str) -> dict[str, Any]:
    return values[key] if isinstance(values, dict) and isinstance(values.get(key), dict) else {}


def migrate_samples(line: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the samples on a line of samples/*.jsonl or problems.jsonl with today's keys, for `complete_sample`."""
    if "samples" in line:  # a whole problem of an evaluation
        shared = {"set": line.get("set", ""), "prompt_id": line["id"], "prompt": line["problem"]}
        shared |= {"answer": line["answer"], "images": line.get("images") or None}
        return [shared | row | {"sample": row["index"], "reward": _old_reward(row)} for row in line["samples"]]
    if "weight_version" in line:
        line = {"reward": _old_reward(line), "weight_versions": [line["weight_version"]] * 2} | line
    if line["sample"] == "greedy":
        line = line | {"sample": 0, "kind": "greedy"}
    return [line]


def _old_reward(row: dict[str, Any]) -> float:
    return float(row["status"] == "correct") if row.get("score") is None else row["score"]


def complete_sample(row: Any, kind: str) -> None:
    """Fill in a StoredSample from before format 6, which has no row_id. `kind`: that of its file."""
    row.kind = row.kind or kind
    if not (row.status.is_verdict or row.penalised):
        row.reward = None  # it was stored as 0
    if not row.ending:
        of_episode = Ending.ERROR if row.turns and row.status == "error" else None
        row.ending = str(ending_from(row.status, row.finish_reason, row.extra or {}, of_episode))
    if row.reason:  # an error may have quoted a key
        row.reason = redacted(row.reason)
    if row.extra:
        row.extra = {name: redacted(value) if isinstance(value, str) else value for name, value in row.extra.items()}


def lacks_final_scores(problems: Path) -> bool:
    """Return whether an evaluation's file has only the scores that each batch got by itself."""
    with problems.open("rb") as file:
        return re.search(rb'^\{"set": ?"[^"]*", ?"id":', file.readline(4096)) is not None


def migrate_first_step(folder: Path, metrics: dict[str, Any]) -> dict[str, Any]:
    """Return a run's first row of metrics. A stage recorded the evaluation that it began with as step 0."""
    if metrics["step"] == 0 and (folder / "origin.json").is_file():
        with suppress(UserError, LookupError):  # the file may be the user's
            return metrics | {"step": int(read_json(folder / "origin.json")["step"])}
    return metrics


def migrate_missing_verdicts(metrics: dict[str, Any]) -> dict[str, Any]:
    """Return a row of metrics with the ranges of its evaluation. Up to format 6, a missing verdict counted as wrong.

    Only the share of such samples was recorded, so the ranges may be wider than today's.
    """
    if not metrics.get("eval/undecided") or "eval/missing_verdicts" in metrics:
        return metrics
    metrics = dict(metrics)
    k = next((int(name.partition("@")[2]) for name in metrics if re.fullmatch(r"eval/avg@\d+", name)), 1)
    for of_set in [name.removesuffix("/undecided") for name in metrics if re.fullmatch("eval/(.+/)?undecided", name)]:
        if not (share := metrics[f"{of_set}/undecided"]):
            continue
        metrics[f"{of_set}/missing_verdicts"] = max(1, round(share * metrics.get(f"{of_set}/prompts", 0) * k))
        for figure, most_gain in (("avg", share), ("pass", share * k), ("maj", share * k)):
            if (name := f"{of_set}/{figure}@{k}") in metrics:
                metrics |= {f"{name}/min": metrics[name], f"{name}/max": min(1.0, metrics[name] + most_gain)}
        if share == 1:  # its figures were 0
            unmeasured = rf"{re.escape(of_set)}/(\w+@\d+|score|part/.+)"
            metrics = {name: value for name, value in metrics.items() if not re.fullmatch(unmeasured, name)}
    return metrics


def migrate_image(fields: list[Any]) -> Image:
    """Return an image of the journal. Format 3 stored four fields, and always discarded the alpha channel."""
    return Image(*fields) if len(fields) > 4 else replace(Image(*fields), discards_alpha=True)


def stamped(record: Inputs) -> dict[str, str]:
    """Return the inputs.json of a folder that begins now."""
    return {**record, KEY: str(FORMAT_VERSION), BEGAN_WITH: version_line(), WRITTEN_BY: version_line()}


def is_outdated(record: Inputs) -> bool:
    """Return whether the record is from before format 6, the first that states its format."""
    return KEY not in record


def lacks_provenance(config: dict[str, Any]) -> bool:
    """Return whether a recorded config, as it is stored, doesn't say which of its values megarl has chosen."""
    return format_of(config) < 7


def is_of_another_release(record: Inputs) -> bool:
    return record.get(BEGAN_WITH) != version_line()


def keeps_checkpoints(record: Inputs) -> bool:
    """Return whether a study's row may have begun before its built-in config had study.drop_optimizer."""
    return record.get(BEGAN_WITH, _BEFORE_FORMAT_6) == _BEFORE_FORMAT_6


def needs_upgrade(record: Inputs, now: Inputs) -> bool:
    """Return whether another release has written the record, or its data is now read differently."""
    return record.get(WRITTEN_BY) != version_line() or bool(other_problems(record, now))


def migrate_inputs(record: Inputs, now: Inputs) -> dict[str, str]:
    """Return the record to compare with the fingerprints `now`. Those of the model and of the code stay.

    Today's problems take the place of the recorded ones if they come from the same sources, since a reader has then
    been fixed. They also do before format 6, whose records can't show whether the sources have changed.
    """
    kept = {name: value for name, value in record.items() if name not in (_CHECKS, _CALLS)}
    if is_outdated(record) or _has_same_sources(record, now):
        kept = {name: value for name, value in kept.items() if not name.startswith("data")}
        kept |= {name: value for name, value in now.items() if name.startswith("data")}
    return stamped(kept) | {BEGAN_WITH: record.get(BEGAN_WITH, _BEFORE_FORMAT_6)}


def migrate_evaluated_model(record: Inputs, model: Path) -> dict[str, str]:
    """Return an evaluation's record, in which a checkpoint's config.json counts as today's conversion writes it."""
    name, file = "model.path/config.json", model / "config.json"
    if not is_outdated(record) or not file.is_file():
        return dict(record)
    config = read_json(file)
    config["dtype"] = config.pop("torch_dtype", config.get("dtype"))
    as_converted = hashlib.sha256(f"{json.dumps(config, indent=2)}\n".encode()).hexdigest()
    return {**record, name: fingerprint(file)} if record.get(name) == f"sha256 {as_converted}" else dict(record)


def _has_same_sources(record: Inputs, now: Inputs) -> bool:
    """Files may move, so only their contents count."""
    before, today = (sorted(of[name] for name in of if name.endswith(SOURCE)) for of in (record, now))
    has_images = any(name.endswith(" (images)") for name in record)  # whose files are not among the sources
    if has_images and record.get(WRITTEN_BY) == version_line():
        return False
    is_built_in = not before and record.get(KEY) == "6"  # the built-in test set then had repeats
    return (bool(before) or is_built_in) and before == today and UNKNOWN_SOURCE not in before


def other_problems(record: Inputs, now: Inputs) -> list[str]:
    """Return a line for each source whose problems `migrate_inputs` replaces by others."""
    migrated, lines = migrate_inputs(record, now), dict[str, str]()
    for name, before in record.items():
        if _OF_PROBLEMS.match(name) and migrated.get(name) != before and not name.endswith("(revision)"):
            source = re.sub(r" \(\w+\)$", "", name)
            was, count = (of.get(source, "no problems").partition(",")[0] for of in (record, migrated))
            how = "other prompts or answers" if was == count else f"{count} instead of {was.split()[0]}"
            order = ", in another order" if was != count and source.startswith("data.train") else ""
            lines[source] = f"{source} now gives {how}{order} (see example_prompts.txt and unusable_rows.jsonl)"
    return [*lines.values()]


def _other_calls(record: Inputs) -> list[str]:
    has_reward = any(name.startswith("reward.name/") for name in record)
    is_other = has_reward and is_outdated(record) and record.get(_CALLS) != "by name and column"
    return ["your reward's parameters get what their names say"] if is_other else []


def upgrade_run(folder: Path, record: Inputs, now: Inputs, config: dict[str, Any]) -> None:
    """Bring a run to today's format, and say what changes. `config`: the plain values of its config.yaml."""
    changes = [*other_problems(record, now), *_other_calls(record)]
    if migrate_sources(config, record) != config:
        changes.append(f"data.train=numina stays {_FIRST_NUMINA}")
    version, data, recipe = format_of(config), _below(config, "data"), _below(config, "recipe")
    if version < 5 and any(map(recipe.get, ("filter", "advantage", "token_objective"))):
        changes.append("your recipe's functions get their arguments by name")
    if version < 4 and (data.get("chat_template") or data.get("images")):
        changes.append("tools, tool results and transparent pixels are read as vLLM serves them")
    if version < 6 and record.get("command") == "sft" and record.get(_CHECKS) not in ("2", "3"):
        changes.append("the targets are what the chat template renders, in the model's own notation")
    if version < 6 and record.get("command") == "sft" and data.get("chat_template"):
        changes.append("loss flags and a row's chat_template_kwargs apply")
    limits = data.get("max_prompt_tokens"), _below(config, "rollout").get("max_response_tokens")
    if version < 6 and record.get("command") == "sft" and 1024 in limits:
        changes.append("a token limit of 1024, the default, drops no rows, so their order may change")
    tasks = (config, *_below(config, "tasks").values())
    rewards = " ".join(str(_below(task, "reward").get("name")) for task in tasks)
    has_episodes = any(_below(task, "environment").get(key) for task in tasks for key in _ENVIRONMENTS)
    if version < 6 and record.get("command") != "sft" and (has_episodes or ":" in rewards):
        changes.append("by default, a failure that the response causes gets the lowest score of its group")
    if version < 6 and re.search("[+-]", rewards) and not _below(config, "reward").get("correct_term"):
        changes.append("by default, the largest term of the reward decides what is correct")
    if version < 6 and record.get("command") == "train" and any(name.startswith("data.eval/") for name in record):
        changes.append(
            "copies of evaluation problems are left out, unless data.decontaminate=false; earlier steps kept any"
        )
    if version < 6 and (isinstance(data.get("train"), dict) or len(_below(config, "tasks")) > 1):
        changes.append("shares that don't divide a step hold over the run, so prompts of this epoch may repeat")
    for (section, key), today in _REMOVED.items():
        if (value := _below(config, section).get(key, today)) != today:
            changes.append(f"{section}.{key}={value} no longer applies")
    # The journal knows a response by its seed alone, so it would give the old prompt's response to the new prompt.
    if journal := [file for file in folder.glob("rollouts/*") if re.fullmatch(JOURNAL_FILES, file.name)]:
        changes.append("the steps since the checkpoint are sampled and graded again")
    aside = _set_aside(folder, journal)
    write_whole(folder / "inputs.json", json.dumps(migrate_inputs(record, now), indent=2, ensure_ascii=False) + "\n")
    said = f": {'; '.join(changes)}" if changes else ""
    warn(CORRECTED, f"{folder} is upgraded to {version_line()}{said}. Its old records are in {aside}")


def upgrade_evaluation(folder: Path, now: Inputs, adds_episodes: bool) -> bool:
    """Move results to history/ that must not be mixed with today's, and return whether there were such.

    `adds_episodes`: it is unfinished, and has episodes. Old ones can't be graded again, as other responses are.
    """
    try:
        record = read_json(folder / "inputs.json")
    except UserError:  # reported where it is compared
        return False
    changes = [*other_problems(record, now), *(_other_calls(record) if adds_episodes else [])]
    has_adapter = is_outdated(record) and "model.path (adapter)/adapter_model.safetensors" in now
    if has_adapter and "precision: fp32" not in config_file(folder).read_text(encoding="utf-8"):
        changes.append("its adapter was merged into bf16 weights, which dropped small changes")
    if changes:
        aside = _set_aside(folder, folder.glob("eval.json"), [folder / "problems.jsonl"])
        warn(CORRECTED, f"{folder} is evaluated again: {'; '.join(changes)}. Its old results are in {aside}")
    return bool(changes)


def _set_aside(folder: Path, *groups: Iterable[Path]) -> Path:
    """Copy the folder's records to a new folder in history/, and move these files there."""
    fence()
    aside = new_history(folder, "inputs.json", "versions.json", config_file(folder).name)
    for file in (file for files in groups for file in files):
        (target := aside / file.relative_to(folder)).parent.mkdir(exist_ok=True)
        file.rename(target)
    return aside
