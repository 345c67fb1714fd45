"""A value of a chat template's variable is refused only if the template reads it against its meaning."""

import pytest
from chat_templates import tokenizer_for

from megarl.config import DataConfig
from megarl.data.checks.variables import check_variables
from megarl.data.problems import Problem
from megarl.runtime.messages.terminal import HarmfulFinding

IS_FALSE, TRUTHY = "{% if v is false %}off{% endif %}", "{% if v %}on{% endif %}"


@pytest.mark.parametrize(
    ("template", "value", "advice"),
    [
        *((IS_FALSE, value, "write false") for value in ("off", "No", "false", 0, "0")),
        *((IS_FALSE, value, None) for value in (False, True, "on", 1)),
        (IS_FALSE, "nope", "write true or false"),
        (TRUTHY, "false", "write false"),
        (TRUTHY, 0, None),
        ("{% if v is true %}on{% endif %}", "yes", "write true"),
        ("{% if v == 0 %}none{% endif %}", "0", "without quotes"),
        ("{% if v == 'off' %}off{% endif %}", "off", None),
        ("{% if v == 'fast' %}fast{% endif %}", "slow", None),
        ("Effort: {{ v }}", "no", None),
        ("{% if tools and v %}on{% endif %}", "no", "write false"),
    ],
)
@pytest.mark.parametrize("is_of_row", [False, True])
def test_a_value_means_what_it_says_or_is_refused(template, value, advice, is_of_row):
    tokenizer = tokenizer_for("{{ messages[-1].content }}" + template)
    data = DataConfig(train="rows", chat_template_kwargs={} if is_of_row else {"v": value})
    rows = [Problem("rows:1", "Why?", "1", "rows", template_kwargs={"v": value} if is_of_row else {})]
    if advice is None:
        return check_variables(data, rows, tokenizer)
    with pytest.raises(HarmfulFinding, match=f"{'rows:1' if is_of_row else 'chat_template_kwargs.v'}.*{advice}"):
        check_variables(data, rows, tokenizer)
