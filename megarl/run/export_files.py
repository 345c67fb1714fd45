"""The files in which an export differs from model.path, so that vLLM and transformers give it the run's inputs."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.rollout import used_temperature
from megarl.data.chat.templates import CLOCK
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.chat.turn_frame import ends_of_turn
from megarl.models.storage.export import PolicyFiles
from megarl.models.storage.generation import generation_settings, stop_tokens
from megarl.run.model_card import ModelCard, template_arguments
from megarl.runtime.files import read_json

# The keys of generation_config.json that stay. Others, such as Qwen2.5's repetition_penalty, would change the policy.
NEUTRAL = ("bos_token_id", "pad_token_id", "use_cache", "cache_implementation", "max_length", "transformers_version")
SAMPLING = ("do_sample", "temperature", "top_p", "top_k")
PROCESSOR, IMAGE_PROCESSOR = "processor_config.json", "preprocessor_config.json"
WITH_TEMPLATE = ("tokenizer_config.json", "chat_template.json", PROCESSOR)  # vLLM prefers a processor's template


def policy_files(config: Config, command: str, overlap: dict[str, int] | None = None) -> PolicyFiles:
    """Return the files for the exports and checkpoints of a run of train or sft. `overlap`: its `trained_counts`."""
    folder, tokenizer = Path(config.model.path), policy_tokenizer(config.model)
    old = {name: read_json(folder / name) for name in (*WITH_TEMPLATE, IMAGE_PROCESSOR) if (folder / name).is_file()}
    new, texts = old | {"generation_config.json": _generation(config, command, tokenizer)}, {}
    if config.data.chat_template:
        given, arguments = tokenizer.chat_template, template_arguments(config)
        for name, template in (given if isinstance(given, dict) else {"default": given}).items():
            if re.fullmatch(r"[\w -]+", name):
                file = "chat_template" if name == "default" else f"additional_chat_templates/{name}"
                texts[f"{file}.jinja"] = with_defaults(template, arguments)
        for name in WITH_TEMPLATE:
            if isinstance(new.get(name, {}).get("chat_template"), str):
                new[name] = new[name] | {"chat_template": texts["chat_template.jinja"]}
    if settings := config.data.image_processor:
        if IMAGE_PROCESSOR in new:
            new[IMAGE_PROCESSOR] = _with_image_settings(new[IMAGE_PROCESSOR], settings)
        if nested := new.get(PROCESSOR, {}).get("image_processor"):
            new[PROCESSOR] = new[PROCESSOR] | {"image_processor": _with_image_settings(nested, settings)}
    if (folder / "tekken.json").is_file():  # with the regex that load_tokenizer has corrected
        texts["tokenizer.json"] = tokenizer.backend_tokenizer.to_str()
    texts |= {name: json.dumps(keys, indent=2) + "\n" for name, keys in new.items() if keys != old.get(name)}
    card = ModelCard(config, command, tokenizer, overlap)
    of_adapter = texts | {"README.md": card.of_adapter()} if config.learner.lora else {}
    return PolicyFiles(texts | {"README.md": card.of_model()}, of_adapter)


def with_defaults(template: str, arguments: Mapping[str, Any]) -> str:
    """Return a chat template that has these arguments unless a caller gives others, and the date of training."""
    lines = [
        f"{{%- set {name} = {name} if {name} is defined else {json.dumps(value, ensure_ascii=False)} %}}\n"
        for name, value in sorted(arguments.items())
        if name.isidentifier()
    ]
    if "strftime_now" in template and "macro strftime_now" not in template:
        codes = sorted({*re.findall(r"%-?[aAbBcdDeFHIjmMpSTxXyYzZ]", template)})
        filters = "".join(f' | replace("{code}", "{CLOCK.strftime(code)}")' for code in codes)
        lines.append(f"{{%- macro strftime_now(format) %}}{{{{ format{filters} }}}}{{%- endmacro %}}\n")
    return template if template.startswith(start := "".join(lines)) else start + template


def _generation(config: Config, command: str, tokenizer: Any) -> dict[str, Any]:
    """sft samples nothing, so it keeps the model's own temperature and truncation."""
    path, rollout = config.model.path, config.rollout
    old = generation_settings(path)
    ends = {token for task in config.of_tasks.values() for token in ends_of_turn(task.data, path, tokenizer)}
    new = {key: value for key, value in old.items() if key in (*NEUTRAL, *SAMPLING, "eos_token_id")}
    if further := sorted(ends - {*stop_tokens(old)}):
        new["eos_token_id"] = [*stop_tokens(old), *further]
    if command not in OFFLINE_JOBS:
        new |= zip(SAMPLING, (True, used_temperature(rollout.temperature), rollout.top_p, rollout.top_k), strict=True)
    return new


def _with_image_settings(keys: dict[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    new: dict[str, Any] = keys | {
        name: bool(value) if name.startswith("do_") else value for name, value in settings.items()
    }
    for edge, bound in (("shortest_edge", "min_pixels"), ("longest_edge", "max_pixels")):
        if new.get(bound) is not None and edge in (new.get("size") or {}):  # some readers know only one of the two
            new["size"] = new["size"] | {edge: new[bound]}
    return new
