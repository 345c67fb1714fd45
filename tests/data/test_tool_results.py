"""Each tool result is read as its own call's, and each chat template gets calls in the form that it needs."""

import json
from itertools import permutations

import pytest
from chat_templates import IN_TRL, TEMPLATES, families, tokenizer_for
from test_demonstrations import Rows

from megarl.config.data import DataConfig
from megarl.data.chat.tool_results import in_call_order, rounds_of
from megarl.data.checks.prompt_checks import check_prompts
from megarl.data.images import with_images_in_call_order
from megarl.data.loading import load_problems
from megarl.data.problems import Problem
from megarl.data.prompts import prompt_texts
from megarl.types import IMAGE_MARK, Image

ASKED = {"role": "user", "content": "Where is it wet?"}
ANSWERED = {"role": "assistant", "content": "In Ash."}
WEATHER = {"Ash": "rain all day", "Elm": "sun", "Oak": "fog"}
PARALLEL = ("qwen2_5", "qwen3", "qwen3_5", "glm4_5", "gemma4", "nemotron")


def call(town, name="sky", with_id=True):
    function = {"type": "function", "function": {"name": name, "arguments": {"town": town}}}
    return function | {"id": f"call_{town}"} if with_id else function


def calling(*calls):
    return {"role": "assistant", "content": "", "tool_calls": [*calls]}


def result(town, **labels):
    return {"role": "tool", "content": WEATHER[town]} | (labels or {"tool_call_id": f"call_{town}"})


def by_id(towns):
    return [calling(*map(call, WEATHER)), *map(result, towns)]


def by_name(towns):
    calls = [call(town, f"sky_{town}", with_id=False) for town in WEATHER]
    return [calling(*calls), *(result(town, name=f"sky_{town}") for town in towns)]


def as_blocks(towns):
    uses = [{"type": "tool_use", "id": town, "name": "sky", "input": {"town": town}} for town in WEATHER]
    results = [{"type": "tool_result", "tool_use_id": town, "content": WEATHER[town]} for town in towns]
    return [{"role": "assistant", "content": uses}, {"role": "user", "content": results}]


def within(towns):
    return [by_name(())[0] | {"tool_responses": [{"name": f"sky_{town}", "response": WEATHER[town]} for town in towns]}]


def prompts(folder, tokenizer, *chats):
    file = folder / "prompts.jsonl"
    file.write_text("".join(json.dumps({"question": chat, "answer": "1"}) + "\n" for chat in chats))
    data = DataConfig(train=str(file), chat_template=True, max_prompt_tokens=4000)
    problems = load_problems(data, "train")
    return prompt_texts(data, problems, tokenizer), check_prompts(data, problems, tokenizer, len(tokenizer))


@families(*PARALLEL)
@pytest.mark.parametrize("spelling", [by_id, by_name, as_blocks, within])
def test_the_order_of_results_changes_neither_a_prompt_nor_a_demonstration(tmp_path, family, make, spelling):
    tokenizer, chats = make(), [[ASKED, *spelling(towns)] for towns in permutations(WEATHER)]
    (text,) = {prompts(tmp_path, tokenizer, chat)[0][0] for chat in chats}
    assert sorted(WEATHER.values(), key=text.index) == [*WEATHER.values()]
    trained = [Rows(tmp_path)(tokenizer, [*chat, ANSWERED]) for chat in (chats[0], chats[-1])]
    assert trained[0] == trained[1]


def test_gemma_names_the_results_in_a_prompt_whose_calls_have_no_ids(tmp_path):
    (text,), _ = prompts(tmp_path, tokenizer_for(TEMPLATES["gemma4"]), [ASKED, *by_name(["Oak", "Ash", "Elm"])])
    assert all(f"response:sky_{town}{{value:{weather}}}" in text for town, weather in WEATHER.items())


def contents(chat):
    return [turn["content"] for turn in in_call_order(chat) if turn["role"] == "tool"]


def test_calls_in_consecutive_messages_are_one_round():
    assert contents([ASKED, calling(call("Ash")), calling(call("Elm")), result("Elm"), result("Ash")]) == [
        "rain all day",
        "sun",
    ]


def test_calls_that_share_an_id_are_told_apart_by_name():
    calls = [call(town, town) | {"id": "0"} for town in ("Ash", "Elm")]
    results = [result(town, name=town, tool_call_id="0") for town in ("Elm", "Ash")]
    assert contents([ASKED, calling(*calls), *results]) == ["rain all day", "sun"]


def test_a_late_result_does_not_answer_a_later_call():
    chat = [ASKED, calling(call("Ash"), call("Elm")), result("Ash"), calling(call("Oak")), result("Elm")]
    assert contents(chat) == ["rain all day", "", "sun"]


def test_a_prompt_keeps_the_place_of_a_missing_result_and_is_reported(tmp_path):
    chat = [ASKED, *by_id(["Oak", "Elm"])]
    assert contents(chat) == ["", "sun", "fog"]
    _, told = prompts(tmp_path, tokenizer_for(TEMPLATES["qwen2_5"]), chat)
    assert any("1 rows have a tool call without a result" in line and "'sky'" in line for line in told)


def test_a_demonstration_that_lacks_a_parallel_result_is_dropped(tmp_path):
    whole, read = [ASKED, *by_id(WEATHER), ANSWERED], Rows(tmp_path)
    read(tokenizer_for(TEMPLATES["qwen2_5"]), whole, whole, [ASKED, *by_id(["Elm", "Oak"]), ANSWERED])
    (rejected,) = read.demonstrations.selection.rejected
    assert rejected.row.endswith("3") and "a parallel call of 'sky' has no result" in rejected.reason


@pytest.mark.parametrize("following", [[ASKED], [{"role": "tool", "content": "rain, sun and fog"}]])
def test_calls_without_any_result_or_with_one_for_all_stay_as_they_are(following):
    chat = [ASKED, calling(*map(call, WEATHER)), *following, ANSWERED]
    assert in_call_order(chat) == chat and not any(calls.lacks_result for calls in rounds_of(chat))


def test_images_move_with_their_results():
    shown = [result(town) | {"content": IMAGE_MARK} for town in ("Elm", "Ash")]
    images = tuple(Image(**dict.fromkeys(Image.__dataclass_fields__, town)) for town in ("Elm", "Ash"))
    problem = Problem("1", "", "", "", (ASKED, calling(call("Ash"), call("Elm")), *shown), images=images)
    moved = with_images_in_call_order(problem)
    assert moved.images == images[::-1] and moved.turns[2:] == tuple(shown[::-1])


TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'user' %}<|User|>{{ m.content }}{% elif m.role == 'tool' %}<|output|>"
    "{{ m.content }}{% elif HAS_CALLS %}<|Assistant|>{% for c in m.tool_calls %}<|call|>{{ ARGUMENTS }}"
    "{{ c.function.name }}{% endfor %}</s>{% else %}<|Assistant|>{{ m.content }}</s>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<|Assistant|>{% endif %}"
)


@pytest.mark.parametrize("has_calls", ["m.tool_calls", "m.content is none"])
@pytest.mark.parametrize("written", ["'' + ARGUMENTS", "ARGUMENTS", "ARGUMENTS | tojson"])
@pytest.mark.parametrize("arguments", [{"zone": 2, "peak": True}, '{"zone": 2, "peak": true}'])
def test_a_template_writes_the_arguments_as_json_in_whichever_form_it_needs_them(
    tmp_path, has_calls, written, arguments
):
    expression = written.replace("ARGUMENTS", "c.function.arguments")
    tokenizer = tokenizer_for(TEMPLATE.replace("HAS_CALLS", has_calls).replace("ARGUMENTS", expression))
    calls = {"role": "assistant", "content": None, "tool_calls": [{"name": "fare", "arguments": arguments}]}
    chat, target = [ASKED, calls, {"role": "tool", "content": "3"}], '<|call|>{"zone": 2, "peak": true}fare</s>'
    ((_, first, _, last),) = Rows(tmp_path)(tokenizer, [*chat, ANSWERED], assistant_turns="all")
    assert (first, last) == (target, "In Ash.</s>")
    assert target in prompts(tmp_path, tokenizer, chat)[0][0]


@pytest.mark.full
@pytest.mark.parametrize("name", ["deepseek_r1_distill", "deepseekv3", *(f"deepseekv3_v{n}" for n in range(2, 7))])
def test_deepseeks_templates_write_rows_of_openais_api_as_in_transformers(tmp_path, name):
    tokenizer = tokenizer_for((IN_TRL / f"{name}.jinja").read_text(encoding="utf-8"))
    function = {"name": "sky", "arguments": '{"town":"Ash"}'}
    calls = {"role": "assistant", "content": None, "tool_calls": [call("Ash") | {"function": function}]}
    chat = [ASKED, calls, result("Ash")]
    (text,), _ = prompts(tmp_path, tokenizer, chat)
    given = [ASKED, calls | {"content": ""}, result("Ash")] if name == "deepseekv3_v2" else chat  # it rejects a null
    theirs = tokenizer.apply_chat_template(given, tokenize=False, add_generation_prompt=True)
    assert text in (theirs, theirs.replace('"{\\"town\\":\\"Ash\\"}"', '{"town": "Ash"}'))  # some encode a text again
    sequences = Rows(tmp_path)(tokenizer, [*chat, ANSWERED], assistant_turns="all")
    targets = [target for parts in sequences for target in parts[1::2]]
    assert '"Ash"' in targets[0] and "In Ash." in targets[1] and "rain" not in "".join(targets)
