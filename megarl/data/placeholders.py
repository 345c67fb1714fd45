"""The placeholders of data.prompt_template and data.system_prompt: {problem} and {row.COLUMN}. Other braces stay."""

import json
import re
from collections.abc import Mapping

from megarl.config import DataConfig
from megarl.data.checks.options import lettered, options_in
from megarl.data.columns import Row, listed, scalar_of, value_of
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.types import UserError

COLUMN = re.compile(r"\{row\.([^{}]+)\}")
LETTERED = ":lettered"  # {row.COLUMN:lettered} writes a column of options as A., B. and so on
_LITERAL = re.compile(r"(?:\\[A-Za-z]+|[_^])(?:\{[^{}]*\})+|\{([^{}]+)\}")  # LaTeX's arguments are none
ANY = re.compile(rf"\{{problem\}}|{COLUMN.pattern}")


def filled(template: str, fields: Mapping[str, str], problem: str = "{problem}") -> str:
    """Replace the placeholders in one pass, so that braces in the values stay as they are."""
    return ANY.sub(lambda found: fields.get(found[1], found[0]) if found[1] else problem, template)


def templates_of(data: DataConfig) -> dict[str, str]:
    return {"data.prompt_template": data.prompt_template, "data.system_prompt": data.system_prompt or ""}


def whole_template(data: DataConfig) -> str:
    """Return data.prompt_template if it builds the prompt from columns alone, without {problem}."""
    return "" if "{problem}" in data.prompt_template else data.prompt_template


def named_columns(data: DataConfig) -> dict[str, str]:
    """Return each column that the templates read, with the key that names it."""
    return {column: key for key, template in templates_of(data).items() for column in COLUMN.findall(template)}


def fields_of(columns: Mapping[str, str], where: str, row: Row) -> dict[str, str]:
    """Return the text of each of `named_columns`; other values than texts and numbers as JSON. Raises UserError."""
    fields = {}
    for column, key in columns.items():
        try:
            value = value_of(row, column.removesuffix(LETTERED))
        except LookupError:
            raise UserError(f"{where} has no column {column} ({key}); it has {listed(row)}") from None
        if column.endswith(LETTERED):
            fields[column] = lettered(options_in(value)[0])
        elif value is None or isinstance(value, str):
            fields[column] = value or ""
        else:
            fields[column] = scalar_of(value) or json.dumps(value, ensure_ascii=False, default=str)
    return fields


def check_literal_columns(data: DataConfig, row: Row, answer_key: str) -> None:
    r"""Report each {name} that stays as it is, although the row has such a column.

    \boxed{answer} and <answer>{answer}</answer> show a format: to fill them in would give the answer away.
    """
    for key, template in templates_of(data).items():
        for name in dict.fromkeys(_LITERAL.findall(template)):
            if (
                name
                and name in row
                and name not in ("answer", answer_key)
                and (key, name) != ("data.prompt_template", "problem")
            ):
                words = f"{key}: the model reads {{{name}}} as it is; to fill in that column, write {{row.{name}}}"
                harmful(Harmful.LITERAL_PLACEHOLDER, words, key)
