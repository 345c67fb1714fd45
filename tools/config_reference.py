"""Print the reference of a config's keys, generated from the sections that check them.

python tools/config_reference.py > docs/configuration.md
"""

from __future__ import annotations

from collections.abc import Iterator

from pydantic import BaseModel

from megarl.algorithms.listing import legal, markdown_table, value_text
from megarl.config.sections import Config, LoraConfig
from megarl.run.resume import CHANGEABLE

HEADINGS = ["key", "values", "default", "meaning"]
INTRODUCTION = """\
# Configuration

Written by `make docs` from `megarl/config/sections.py`; change it there.

A config is a YAML file of these sections. On the command line a key is `section.key=value`, and wins over the file. All
of it is checked before anything starts, and a mistake is one line that names the key and what would be legal. The run
folder's `config.yaml` holds every key with its value.

The file is YAML 1.2: numbers are decimal, and `no` is a text. On the command line a key that takes text takes it as it
stands, `#`, `: ` and quotes included; other values, lists `[...]` and mappings `{...}` are YAML; `null` or nothing is
null.

A key with a ↻ may change when a run [goes on](runs.md#going-on)."""


def markdown() -> str:
    sections = {
        name: info.annotation for name, info in Config.model_fields.items() if name not in ("setting", "recipe")
    }
    setting = Config.model_fields["setting"]
    above = [
        ["`recipe`", "name or fields", value_text(Config.model_fields["recipe"].default.name), "[Recipes](recipes.md)"],
        ["`setting`", legal(setting), value_text(setting.default), setting.description or ""],
    ]
    parts = [INTRODUCTION, "## The algorithm", markdown_table(HEADINGS, above)]
    for name, section in (sections | {"learner.lora": LoraConfig}).items():
        assert section is not None and issubclass(section, BaseModel)
        parts += [f"## {name}", section.__doc__ or "", markdown_table(HEADINGS, list(_rows(name, section)))]
    return "\n\n".join(parts)


def _rows(name: str, section: type[BaseModel]) -> Iterator[list[str]]:
    for key, info in section.model_fields.items():
        full = f"{name}.{key}"
        default = "required" if info.is_required() else value_text(info.default)
        yield [f"`{full}`" + " ↻" * (full in CHANGEABLE), legal(info), default, info.description or ""]


if __name__ == "__main__":
    print(markdown())
