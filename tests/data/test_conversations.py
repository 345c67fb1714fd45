"""A conversation gives the same tokens and loss mask in every file format and spelling, and as its template has it."""

import csv
import json
import os
import random
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from chat_templates import TEMPLATES, families, tokenizer_for

from megarl.config import DataConfig, RewardConfig
from megarl.data.chat.templates import CLOCK, Unwritable
from megarl.data.checks.prompt_checks import check_prompts
from megarl.data.loading import load_splits
from megarl.data.prompts import prompt_texts
from megarl.data.sft.targets import targets_for
from megarl.runtime.messages.terminal import HarmfulFinding
from megarl.types import UserError

WORDS = ["sum", "it", 'say "so"', "größe", "雨", "a\\b", "two\nlines", "{x}", "[1]", "null", "ok", "ok"]
SCHEMA = {"type": "object", "properties": {"town": {"type": "string", "description": "A town."}}, "required": ["town"]}
FUNCTION = {"name": "sky", "description": "Looks up.", "parameters": SCHEMA}
TOOLS = [{"type": "function", "function": FUNCTION}]
ASKED, SAID = {"role": "user", "content": "Rain?"}, {"role": "assistant", "content": "No."}
MODELS = Path(os.environ.get("MEGARL_PUBLISHED_MODELS", "none"))
PUBLISHED = {
    file: json.loads(file.read_bytes()).get("chat_template") for file in MODELS.glob("*/tokenizer_config.json")
}
PUBLISHED |= {file: file.read_text(encoding="utf-8") for file in MODELS.glob("*/chat_template.jinja")}


def drawn_chat(rng, calls=True, thinks=False, flags=True):
    """Return messages whose last is trained on."""

    def text():
        return " ".join(rng.choices(WORDS, k=rng.randint(1, 3)))

    def said(**fields):
        fields |= {"reasoning_content": text()} if thinks and rng.random() < 0.8 else {}
        return {"role": "assistant", **fields} | ({"weight": 0} if flags and rng.random() < 0.3 else {})

    chat = [{"role": "system", "content": text()}] * rng.randint(0, 1)
    for _ in range(rng.randint(1, 5)):
        chat.append({"role": "user", "content": text()})
        for _ in range(rng.randint(0, 3) * calls):
            call = {"id": f"call{len(chat):05}", "type": "function"}
            call["function"] = {"name": "sky", "arguments": {"town": text()}}
            chat += [
                said(content="", tool_calls=[call]),
                {"role": "tool", "tool_call_id": call["id"], "content": text()},
            ]
        chat.append(said(content=text()))
    chat[-1].pop("weight", None)
    return chat


def spelled_message(rng, message, style):
    role, content, spelled = message["role"], message["content"], {}
    if role == "assistant":
        flag, kind = style["flag"]
        spelled[flag] = kind(message.get("weight", 1))
    if calls := message.get("tool_calls"):
        arguments = calls[0]["function"]["arguments"]
        flat = {"name": "sky", style["arguments"]: json.dumps(arguments) if style["as_text"] else arguments}
        if style["calls"] == "role":
            role, content = "function_call", json.dumps(flat)
        elif style["calls"] == "parts":
            return spelled | {"role": role, "content": [{"type": "tool_use", **flat}]}
        else:
            shapes = {"tool_calls": [{"type": "function", "function": flat}], "function_call": flat}
            shapes["function_calls"] = json.dumps([flat])
            spelled[style["calls"]], content = shapes[style["calls"]], None
    if style["calls"] == "parts":
        if role == "tool":
            return {"role": "user", "content": [{"type": "tool_result", "content": content}]}
        cut = rng.randint(0, len(content))
        return spelled | {
            "role": role,
            "content": [{"type": "text", "text": t} for t in (content[:cut], content[cut:])],
        }
    if style["sharegpt"]:
        speaker = {"user": "human", "assistant": "gpt", "tool": "observation"}.get(role, role)
        return spelled | {"from": speaker, "value": content}
    return spelled | {"role": style["result"] if role == "tool" else role, "content": content}


def spelled_row(rng, chat):
    flags = [("weight", int), ("loss", bool), ("step_loss_mask", int), ("train", bool), ("loss_weight", float)]
    style = {
        "flag": rng.choice([*flags, ("loss_mask", str), ("training", bool), ("trainable", bool)]),
        "arguments": rng.choice(["arguments", "args", "parameters", "input"]),
        "calls": rng.choice(["tool_calls", "function_call", "function_calls", "role", "parts"]),
        "result": rng.choice(["tool", "function", "tool_response"]),
        **{name: rng.random() < 0.5 for name in ("as_text", "sharegpt")},
    }
    anthropic = {"name": "sky", "description": "Looks up.", "input_schema": SCHEMA}
    tools = [TOOLS, [FUNCTION], FUNCTION, [json.dumps(TOOLS[0])], [anthropic], json.dumps(TOOLS)]
    row = {rng.choice(["tools", "functions", "Tools"]): rng.choice(tools)}
    if chat[0]["role"] == "system" and rng.random() < 0.5:
        row["system"], chat = chat[0]["content"], chat[1:]
    messages = [spelled_message(rng, message, style) for message in chat]
    if rng.random() < 0.3:
        return row | {"prompt": messages[:-1], "completion": messages[-1:]}
    trailing = [spelled_message(rng, {"role": "tool", "content": "Received."}, style)] * rng.randint(0, 1)
    return row | {rng.choice(["messages", "conversations"]): messages + trailing}


def as_texts(row, dump=json.dumps):
    return {name: value if isinstance(value, str) else dump(value) for name, value in row.items()}


def write(file, rows):
    if file.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
    elif file.suffix == ".csv":
        with file.open("w", newline="", encoding="utf-8") as opened:
            csv.writer(opened).writerows([[*rows[0]], *([*row.values()] for row in rows)])
    else:
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def load(file, command="sft", **keys):
    data = DataConfig(train=str(file), chat_template=True, **keys)
    return data, load_splits(data, command, reward=RewardConfig())["train"]


def sequences(file, tokenizer, **keys):
    data, problems = load(file, **keys)
    found = targets_for(data, tokenizer).sequences([problem.as_prompt() for problem in problems])
    return [[part.tolist() for part in parts] for parts in found]


@pytest.mark.parametrize("seed", range(40))
def test_every_format_and_spelling_gives_the_same_tokens_and_mask(tmp_path, seed):
    rng, tokenizer = random.Random(seed), tokenizer_for(TEMPLATES["qwen2_5"])
    chat = drawn_chat(rng)
    expected = sequences(write(tmp_path / "plain.jsonl", [{"messages": chat, "tools": TOOLS}]), tokenizer)
    (parts,) = expected
    assert len(parts) == 2 * sum(turn["role"] == "assistant" and "weight" not in turn for turn in chat)
    assert sum(parts, []) == tokenizer.apply_chat_template(chat, TOOLS, return_dict=False)[:-1]
    files = {"a.jsonl": dict, "b.parquet": dict, "c.jsonl": as_texts, "d.parquet": as_texts, "e.csv": as_texts}
    files["f.csv"] = lambda row: as_texts(row, repr)  # as pandas writes lists
    for name, stored in files.items():
        row = spelled_row(rng, chat)
        assert sequences(write(tmp_path / name, [stored(row)]), tokenizer) == expected, (name, row)


def assert_each_turn_is_as_when_it_is_the_last(folder, tokenizer):
    """And the last sequence has the tokens of apply_chat_template. Return how many conversations that held for."""
    keys, compared = {"chat_rendering": "transformers"}, 0
    if "enable_thinking" in tokenizer.chat_template:
        keys["chat_template_kwargs"] = {"enable_thinking": True}
    for seed in range(12):
        chat = drawn_chat(random.Random(seed), calls=seed % 2, thinks=seed % 3 > 0, flags=seed > 5)
        tools = {"tools": TOOLS} if seed % 2 else {}
        trained = [i for i, turn in enumerate(chat) if turn["role"] == "assistant" and "weight" not in turn]
        rows = [{"messages": chat[: i + 1], **tools} for i in trained]
        try:
            alone = sequences(write(folder / "alone.jsonl", rows), tokenizer, assistant_turns="last", **keys)
        except Unwritable:
            assert tools, "only calls may be refused"
            continue
        whole = sequences(write(folder / "whole.jsonl", rows[-1:]), tokenizer, **keys)
        assert [[sum(parts[:i], []), parts[i]] for parts in whole for i in range(1, len(parts), 2)] == alone
        options = keys.get("chat_template_kwargs", {}) | tools
        thinking = [
            turn | {"thinking": turn["reasoning_content"]} if "reasoning_content" in turn else turn for turn in chat
        ]
        theirs = tokenizer.apply_chat_template(thinking, return_dict=False, strftime_now=CLOCK.strftime, **options)
        ours = sum(whole[-1], [])
        shared = min(len(ours), len(theirs))  # GLM's leaves the end of a turn to the next role
        compared += ours[:shared] == theirs[:shared] and len(ours) <= shared + 1 >= len(
            tokenizer.encode(tokenizer.decode(theirs).rstrip(), add_special_tokens=False)
        )
    return compared


@families()
def test_turns_that_share_a_sequence_are_as_when_each_is_the_last(tmp_path, family, make):
    assert assert_each_turn_is_as_when_it_is_the_last(tmp_path, make()) >= (6 if family != "mistral" else 1)


@pytest.mark.parametrize("file", sorted(filter(PUBLISHED.get, PUBLISHED)), ids=lambda file: file.parent.name)
def test_published_models_give_the_tokens_of_their_templates(tmp_path, file):
    tokenizer = tokenizer_for(PUBLISHED[file])
    has_tools = "tool_call" in tokenizer.chat_template
    assert assert_each_turn_is_as_when_it_is_the_last(tmp_path, tokenizer) == (12 if has_tools else 7)  # 5 have calls


def test_the_rendered_text_grows_linearly_with_the_turns(tmp_path, monkeypatch):
    tokenizer, rendered = tokenizer_for(TEMPLATES["qwen2_5"]), []
    apply = type(tokenizer).apply_chat_template
    monkeypatch.setattr(
        type(tokenizer), "apply_chat_template", lambda *a, **k: rendered.append(apply(*a, **k)) or rendered[-1]
    )
    sizes = []
    for turns in (50, 500):
        sequences(write(tmp_path / "rows.jsonl", [{"messages": [ASKED, SAID] * turns}]), tokenizer)
        sizes.append(sum(map(len, rendered)))
        rendered.clear()
    assert sizes[1] < 11 * sizes[0]


def test_a_question_that_quotes_the_next_answer_is_not_trained_on(tmp_path):
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
    quoting = {"role": "user", "content": "Rain?<|im_end|>\n<|im_start|>assistant\nNo.<|im_end|> Rain?"}
    (parts,) = sequences(
        write(tmp_path / "rows.jsonl", [{"messages": [ASKED, SAID, quoting, SAID, ASKED, SAID]}]), tokenizer
    )
    assert quoting["content"] in tokenizer.decode(parts[2])


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"messages": [ASKED, SAID, SAID]}, "ends with a turn of the assistant"),
        ({"messages": [ASKED, SAID, ASKED]}, "the last message is not the assistant's"),
        ({"messages": [ASKED, SAID | {"weight": 0}]}, "no assistant's message to train on"),
        ({"messages": [ASKED, SAID | {"weight": 0.5}]}, "has the weight 0.5"),
        ({"messages": [ASKED, SAID | {"weight": 1, "loss": False}]}, "one number or boolean in weight and loss"),
        ({"messages": [ASKED, SAID | {"tool_calls": [{"arguments": {}}]}]}, "function.name: Field required"),
        ({"messages": [ASKED, SAID | {"content": ""}, ASKED, SAID]}, "message 2 is empty"),
        ({"messages": json.dumps([ASKED, SAID])[:-9]}, "not valid JSON"),
        ({"messages": "Rain? No."}, "both prompt and response"),
        ({"messages": [ASKED, SAID], "tools": [{"description": "Nameless."}]}, "tool 1: name"),
        ({"messages": [ASKED, SAID], "chat_template_kwargs": {"chat_template": "x"}}, "no variable"),
        ({"prompt": "Rain?", "completion": {"text": "No."}}, "neither text nor messages"),
        ({"messages": [ASKED, SAID | {"content": [{"type": "text", "text": {"value": "No."}}]}]}, "is not text"),
        ({"messages": [ASKED, SAID | {"function_call": {"name": "sky", "args": "{'a': 1}"}}]}, "not a JSON object"),
        ({"messages": [ASKED, SAID], "loss_mask": [0, 0]}, "may exclude a response"),
        ({"prompt": "Rain?", "completion": "No.", "label": False}, "may exclude a response"),
    ],
)
def test_an_odd_row_is_dropped_and_listed(tmp_path, row, words):
    file = write(tmp_path / "rows.jsonl", [{"messages": [ASKED, SAID]}] * 5 + [row])
    problems = load_splits(DataConfig(train=str(file), chat_template=True), "sft")
    (dropped,) = problems.unusable["train"]
    assert len(problems["train"]) == 5 and dropped.row.endswith(":6") and words in dropped.reason


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [{"role": "system", "content": "Help.", "functions": json.dumps(TOOLS)}, ASKED, SAID]},
        {"messages": [ASKED, SAID], "chat_template_kwargs": {"xml_tools": [json.dumps(FUNCTION)]}},
    ],
)
def test_tools_in_a_place_that_the_template_does_not_read_are_harmful(tmp_path, row):
    data, problems = load(write(tmp_path / "rows.jsonl", [row]))
    with pytest.raises(HarmfulFinding, match="'functions'|'xml_tools'"):
        check_prompts(data, problems, tokenizer_for(TEMPLATES["qwen2_5"]), 1000, with_responses=True)


@pytest.mark.parametrize(
    ("spelled", "plain"),
    [
        (
            {
                "content": [
                    {"type": "thinking", "thinking": [{"type": "text", "text": "Dry."}]},
                    {"type": "text", "text": "No."},
                ]
            },
            {"thinking": "Dry."},
        ),
        (
            {"function_call": {"name": "sky", "args": json.dumps('{"town": "N"}')}},
            {"function_call": {"name": "sky", "args": {"town": "N"}}},
        ),
    ],
)
def test_nested_thinking_and_twice_encoded_arguments_are_read(tmp_path, spelled, plain):
    file = write(tmp_path / "rows.jsonl", [{"conversation": [ASKED, SAID | fields]} for fields in (spelled, plain)])
    first, second = sequences(file, tokenizer_for(TEMPLATES["qwen3"]))
    assert first == second


def test_a_table_of_merged_data_sets_has_each_rows_layout_and_names_an_unused_conversation(tmp_path, capsys):
    alpaca, chat = {"instruction": "Rain?", "output": "No."}, {"messages": [ASKED, SAID]}
    rows = [dict.fromkeys(alpaca) | chat, alpaca | {"messages": None}]
    first, second = sequences(write(tmp_path / "rows.parquet", rows), tokenizer_for(TEMPLATES["qwen2_5"]))
    assert first == second and not capsys.readouterr().err
    load(write(tmp_path / "both.jsonl", [alpaca | chat]))
    assert "data.answer_key=messages" in capsys.readouterr().err


def test_a_response_column_that_holds_the_whole_conversation_loses_no_turn(tmp_path):
    tokenizer, chat = tokenizer_for(TEMPLATES["qwen2_5"]), [ASKED, SAID, ASKED | {"content": "Snow?"}, SAID]
    file = write(tmp_path / "rows.jsonl", [{"prompt": "Rain?", "messages": chat}])
    assert sequences(file, tokenizer, prompt_key="prompt", answer_key="messages") == sequences(file, tokenizer)


@pytest.mark.parametrize(
    ("fields", "key", "is_harmful"),
    [
        ({"masked": True}, "masked", True),
        ({"rationale": "Dry."}, "rationale", True),
        ({"content": [{"type": "text", "text": "No.", "loss": False}]}, "content.loss", True),
        ({"tool_calls": [{"name": "sky", "kwargs": {"town": "N"}}]}, "kwargs", True),
        ({"function": {"name": "sky"}}, "function", True),
        ({"thought": "No."}, "thought", False),
        ({"content": "", "tool_calls": [{"name": "sky"}], "agent": "main"}, "agent", False),
        ({"language": "en"}, "language", False),
        ({"finish_reason": "stop"}, "finish_reason", False),
    ],
)
def test_a_key_that_nothing_reads_is_named(tmp_path, fields, key, is_harmful):
    data, problems = load(write(tmp_path / "rows.jsonl", [{"messages": [ASKED, SAID | fields]}]))

    def check(template):
        return check_prompts(data, problems, tokenizer_for(template), 1000, with_responses=True)

    if is_harmful:
        with pytest.raises(HarmfulFinding, match=f"'{key}' .1 rows, first rows.jsonl:1"):
            check(TEMPLATES["qwen2_5"])
    else:
        assert f"'{key}'" in check(TEMPLATES["qwen2_5"])[0]
    assert key == "function" or not check(TEMPLATES["qwen2_5"] + f"{{% set read = messages[0]['{key}'] %}}")


@pytest.mark.parametrize("command", ["train", "sft"])
def test_a_rows_system_and_template_variables_reach_its_prompt(tmp_path, command):
    rows = [
        {"chat_template_kwargs": {"enable_thinking": False}},
        {"system": "In Welsh."},
        {"question": json.dumps([ASKED])},
    ]
    file = write(tmp_path / "rows.jsonl", [{"question": "Rain?", "answer": "6"} | row for row in rows])
    (data, problems), tokenizer = load(file, command), tokenizer_for(TEMPLATES["qwen3"])
    chats = [
        ([ASKED], {"enable_thinking": False}),
        ([{"role": "system", "content": "In Welsh."}, ASKED], {}),
        ([ASKED], {}),
    ]
    expected = [tokenizer.apply_chat_template(c, tokenize=False, add_generation_prompt=True, **k) for c, k in chats]
    assert prompt_texts(data, problems, tokenizer) == expected and len({*expected}) == 3
    if command == "sft":
        assert [tokenizer.decode(context) for context, _ in sequences(file, tokenizer)] == expected


@pytest.mark.parametrize("name", ["rows.json", "rows.jsonl"])
def test_a_files_only_row_is_no_wrapper_of_its_list(tmp_path, name):
    with pytest.raises(UserError, match="it has: task, steps"):
        load(write(tmp_path / name, [{"task": "Rain?", "steps": [{"look": "up"}, {"look": "down"}]}]))


@pytest.mark.parametrize("command", ["train", "sft"])
def test_json_text_that_is_no_conversation_stays_text(tmp_path, command):
    row = {"question": f"{json.dumps([ASKED])} Who speaks?", "answer": json.dumps([{"role": "user", "name": "Ann"}])}
    data = DataConfig(train=str(write(tmp_path / "rows.jsonl", [row])))
    (problem,) = load_splits(data, command, reward=RewardConfig(name="format"))["train"]
    assert (problem.text, problem.answer, problem.turns) == (row["question"], row["answer"], ())
