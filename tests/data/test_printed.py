"""What pandas writes into a CSV file for messages, tools and nested columns is read as the Parquet file is."""

import pandas
import pytest

from megarl.config import DataConfig
from megarl.data.chat.conversations import BadMessage, messages_of
from megarl.data.loading import load_problems
from megarl.data.printed import printed_value

TOOLS = [
    {"name": "add", "parameters": {"properties": {"a": {"type": "number"}}, "required": ["a"]}},
    {"name": "say", "parameters": {"properties": {"text": {"type": "string"}}, "required": ["text"]}},
]
CALLS = [{"function": {"name": "add", "arguments": {"a": 1.5}}}, {"function": {"name": "say", "arguments": {"b": [1]}}}]


@pytest.mark.parametrize("text", ["1+1=", 'It\'s "}\n {" or \\frac{1}{2}, array([1]) ü', "' '", "x" * 300])
def test_a_csv_file_of_pandas_has_the_problems_of_its_parquet_file(tmp_path, text):
    asked = {"role": "user", "content": text}
    chats = [
        [asked],
        [{"role": "system", "content": "s"}, asked],
        [asked, {"role": "assistant", "content": "", "tool_calls": CALLS}, {"role": "tool", "content": text}],
    ]
    rows = [
        {"prompt": chat, "reward_model": {"ground_truth": "007", "style": "rule"}, "tools": TOOLS} for chat in chats
    ]
    pandas.DataFrame(rows).to_parquet(tmp_path / "rows.parquet")
    pandas.read_parquet(tmp_path / "rows.parquet").to_csv(tmp_path / "rows.csv", index=False)

    def read(name):
        data = DataConfig(train=str(tmp_path / name), prompt_key="prompt", answer_key="reward_model.ground_truth")
        return [(problem.turns, problem.tools, problem.answer) for problem in load_problems(data, "train")]

    assert read("rows.csv") == read("rows.parquet") and len(read("rows.csv")) == 3


@pytest.mark.parametrize("text", ["[1, 2", "[{'a': 1}\n ...\n {'a': 2}]", "[open('x')]", "[" * 500, "{'a': 1} or so"])
def test_any_other_text_stays_as_it_is(text):
    assert printed_value(text) == text


def test_messages_that_are_cut_off_are_never_a_plain_prompt():
    with pytest.raises(BadMessage):
        messages_of("[{'content': 'Hi', 'role': 'system'}\n {'content': '1+...")
    assert messages_of("[{'content': 'Hi', 'role': 'user'}] is a list of what?") == ()
