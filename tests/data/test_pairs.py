"""Preference pairs: the layouts that dpo reads, the tokens that it compares, and the rows that it drops."""

import pytest
from chat_templates import TEMPLATES, tokenizer_for
from preference_pairs import assistant, user, write_rows
from tiny_models import config_only

from megarl.config import parse_config
from megarl.data.sft.demonstrations import Demonstrations
from megarl.types import UserError

ASKED, GOOD, BAD = user("Late?"), assistant("Sorry."), assistant("No.")
SYSTEM = {"role": "system", "content": "Be kind."}
PROMPT = "<|im_start|>user\nLate?<|im_end|>\n<|im_start|>assistant\n"
RESPONSES = ["Sorry.<|im_end|>\n", "No.<|im_end|>\n"]
RL = {"prompt_template": "{problem} Use a box.", "system_prompt": "Reason.", "answer_pattern": "#### (.*)"}


@pytest.fixture
def read(tmp_path):
    """Return a function that gives each kept pair as (prompt, chosen targets, rejected targets)."""

    def read(*rows, learner=None, **data):
        data = {"train": write_rows(tmp_path / "rows.jsonl", rows), "chat_template": True, "shuffle": False} | data
        values = {"run": {"job": "dpo"}, "model": {"path": str(config_only(tmp_path))}, "data": data}
        config = parse_config(values | {"schedule": {"prompts_per_step": 1}, "learner": learner or {}})
        tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
        data = Demonstrations(config, tokenizer)

        def targets(response):
            return "|".join(tokenizer.decode(part) for parts in response.contexts for part in parts[1::2])

        pairs = data.pairs(data.prompts.prompts[:])
        return [[tokenizer.decode(pair.chosen.contexts[0][0]), *map(targets, pair)] for pair in pairs]

    return read


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [ASKED], "chosen": [GOOD], "rejected": [BAD]},
        {"chosen": [ASKED, GOOD], "rejected": [ASKED, BAD]},
        {"prompt": "Late?", "chosen": [ASKED, GOOD], "rejected": [ASKED, BAD], "messages": [ASKED, GOOD]},
        {"prompt": [ASKED], "chosen": [ASKED, GOOD], "rejected": [ASKED, BAD]},
        {"prompt": [ASKED], "chosen": "Sorry.", "rejected": "No."},
        {"prompt": [ASKED], "chosen": {"from": "gpt", "value": "Sorry."}, "rejected": {"from": "gpt", "value": "No."}},
        {"prompt": None, "chosen": [ASKED, GOOD], "rejected": [ASKED, BAD]},
    ],
)
def test_a_conversation_is_compared_as_it_is_written_whatever_the_config_has_for_rl(read, row):
    assert read(row, max_prompt_tokens=3, **RL) == [[PROMPT, *RESPONSES]]


@pytest.mark.parametrize("column", ["prompt", "question"])
def test_a_problem_with_two_solutions_gets_the_templates(read, column):
    row = {column: "Late?", "chosen": "Sorry.", "rejected": "No."}
    assert read(row) == [[PROMPT, *RESPONSES]]
    ((prompt, *responses),) = read(row, **RL)
    assert "Reason." in prompt and "Late? Use a box." in prompt and responses == RESPONSES


def test_plain_texts_keep_their_spaces_and_end_once(read):
    explicit = {"prompt": "The sea is", "chosen": " wet.", "rejected": " dry.</s>"}
    implicit = {"chosen": "The sea is wet.", "rejected": "The sea is dry."}
    expected = [["The sea is", " wet.</s>", " dry.</s>"]]
    assert read(explicit, chat_template=False) == read(implicit, **RL) == expected


def test_other_columns_and_a_system_column_are_read(read):
    row = {"system": "Be kind.", "input": "Late?", "good": "Sorry.", "bad": ""}
    ((prompt, *responses),) = read(row, prompt_key="input", chosen_key="good", rejected_key="bad")
    assert prompt == f"<|im_start|>system\nBe kind.<|im_end|>\n{PROMPT}" and responses == [RESPONSES[0], "<|im_end|>\n"]


def test_the_history_and_tool_results_are_never_compared(read):
    call = assistant("", tool_calls=[{"function": {"name": "trace", "arguments": {}}}])
    history = [SYSTEM, user("Hi"), assistant("Hello"), ASKED]
    row = {"chosen": [*history, call, {"role": "tool", "content": "In Oslo"}, GOOD], "rejected": [*history, BAD]}
    ((prompt, chosen, rejected),) = read(row)
    assert "Hello" in prompt and "Be kind." in prompt and rejected == RESPONSES[1]
    assert "trace" in chosen and "Oslo" not in chosen and chosen.endswith(f"|{RESPONSES[0]}")


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"prompt": "Late?", "chosen": "No.", "rejected": "No."}, "are the same"),
        ({"prompt": "Late?", "chosen": "No."}, "no column 'rejected' .data.rejected_key"),
        ({"prompt": "Late?", "chosen": "No.", "rejected": None}, "neither text nor messages"),
        ({"query": "Late?", "chosen": "Sorry.", "rejected": "No."}, "name the prompt's column in data.prompt_key"),
        ({"query": "Late?", "chosen": "It is.", "rejected": "It isn't."}, "set data.prompt_key=query"),
        ({"chosen": [GOOD], "rejected": [BAD]}, "has no prompt"),
        ({"chosen": [ASKED, GOOD], "rejected": [user("Early?"), BAD]}, "has no prompt"),
        ({"chosen": [ASKED, GOOD, ASKED, GOOD], "rejected": [ASKED, GOOD, user("Hm?"), BAD]}, "message of the user"),
    ],
)
def test_a_row_that_is_no_pair_is_named(read, row, words):
    with pytest.raises(UserError, match=words):
        read(row, row)


def test_a_pair_must_fit_a_micro_batch_with_its_prompt_once(read):
    rows = [{"prompt": "p" * size, "chosen": "c" * 9, "rejected": "r" * 9} for size in (30, 80, 81)]

    def kept(**learner):
        return [
            len(pair[0]) for pair in read(*rows, chat_template=False, learner=learner | {"micro_batch_tokens": 100})
        ]

    assert kept() == [30, 80] and kept(share_prompts=False) == [30]
