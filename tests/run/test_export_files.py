"""With an export's files alone, transformers gives the policy the inputs of its run."""

import json
from contextlib import closing

import pytest
from chat_templates import families
from pictures import with_patches, with_tiles
from transformers import AutoTokenizer, GenerationConfig, ProcessorMixin

from megarl.config import parse_config
from megarl.data.chat.image_processor import image_processor
from megarl.data.chat.templates import CLOCK, QUESTION, TOOL, template_defaults
from megarl.data.chat.turn_frame import ends_of_turn
from megarl.rollout.decoding import Reader
from megarl.rollout.multi_turn.parsing import Parser
from megarl.run.export_files import policy_files, with_defaults
from megarl.run.model_card import tool_parser
from megarl.types import Image

PARSERS = {"qwen2_5": "hermes", "qwen3": "hermes", "qwen3_5": "qwen3_coder", "glm4_5": "glm45", "gpt_oss": "openai"}
PARSERS |= {"llama3": "llama3_json", "mistral": "mistral", "gemma4": "gemma4", "nemotron": "qwen3_coder"}


def export_in_place(folder, command="train", tasks=None, **data):
    values = {"model": {"path": str(folder)}, "data": {"train": "x", "chat_template": True, **data}}
    config = parse_config(values | {"rollout": {"temperature": 0.9}, "tasks": tasks or {}})
    for name, text in policy_files(config, command).of_model.items():
        (folder / name).write_text(text)
    return config


@families()
def test_the_template_has_the_runs_arguments_date_ends_and_parser(family, make, tmp_path):
    (trained := make()).save_pretrained(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    arguments = {"enable_thinking": False, "reasoning_effort": 'é "%}\\\n{{ 1 }}'}
    config = export_in_place(tmp_path, chat_template_kwargs=arguments)
    exported = AutoTokenizer.from_pretrained(tmp_path)
    for given in ({}, {"tools": [TOOL]}, {"enable_thinking": True, "reasoning_effort": "low"}):
        given |= {"tokenize": False, "add_generation_prompt": True}
        expected = trained.apply_chat_template([QUESTION], strftime_now=CLOCK.strftime, **arguments | given)
        assert exported.apply_chat_template([QUESTION], **given) == expected
    assert template_defaults(config.data, exported) == arguments
    assert with_defaults(exported.chat_template, arguments) == exported.chat_template
    assert {*GenerationConfig.from_pretrained(tmp_path).eos_token_id} == ends_of_turn(config.data, tmp_path, trained)
    assert tool_parser(config, trained) == PARSERS.get(family)


@pytest.mark.parametrize(("command", "expected"), [("train", (0.9, 0)), ("sft", (0.7, 20))])
def test_the_base_models_penalties_go_and_a_run_exports_its_own_sampling(tmp_path, command, expected):
    own = {"do_sample": True, "temperature": 0.7, "top_k": 20, "repetition_penalty": 1.1, "max_new_tokens": 9}
    (with_patches(tmp_path) / "generation_config.json").write_text(json.dumps(own))
    export_in_place(tmp_path, command)
    found = GenerationConfig.from_pretrained(tmp_path)
    assert (found.temperature, found.top_k, found.repetition_penalty, found.max_new_tokens) == (*expected, None, None)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("make", "settings"), [(with_tiles, {"do_image_splitting": False}), (with_patches, {"max_pixels": 256})]
)
def test_the_processor_has_the_runs_settings_and_template(tmp_path, make, settings, is_nested):
    first, folder, image = make(tmp_path / "first"), make(tmp_path / "export"), Image("", "", 60, 40)
    (folder / "chat_template.json").write_text('{"chat_template": "one that the run never read"}')
    if is_nested:
        (folder / "processor_config.json").write_text(
            f'{{"image_processor": {(folder / "preprocessor_config.json").read_text()}}}'
        )
    export_in_place(folder, images=True, image_processor=settings)
    usual, trained, exported = (image_processor(*given) for given in ((first, {}), (first, settings), (folder, {})))
    assert len(exported.tokens(image)) == len(trained.tokens(image)) < len(usual.tokens(image))
    assert usual.unlike(folder) and not trained.unlike(folder)
    assert ProcessorMixin.get_processor_dict(folder)[0]["chat_template"] == (first / "chat_template.jinja").read_text()


def test_the_card_has_what_differs_between_tasks_and_no_local_path(tmp_path):
    tasks = {"a": {"data": {"chat_template_kwargs": {"brief": True}}}, "b": {"data": {"system_prompt": "```\n<b>"}}}
    export_in_place(with_patches(tmp_path), tasks=tasks)
    card = (tmp_path / "README.md").read_text()
    assert "brief: true" in card and "brief" not in (tmp_path / "chat_template.jinja").read_text()
    assert "<b>" in card.split("````")[1] and str(tmp_path) not in card


def test_a_run_from_an_export_gives_its_arguments_to_the_parsers_and_the_next_card(tmp_path):
    export_in_place(with_patches(tmp_path), chat_template_kwargs={"enable_thinking": False, "a": 1, "b": 1})
    export_in_place(tmp_path, chat_template_kwargs={"a": 2})
    tokenizer, expected = AutoTokenizer.from_pretrained(tmp_path), {"a": 2, "b": 3, "enable_thinking": False}
    config = export_in_place(tmp_path, chat_template_kwargs={"b": 3})
    assert f"--default-chat-template-kwargs '{json.dumps(expected)}'" in (tmp_path / "README.md").read_text()
    with closing(Parser(config, Reader(config, tokenizer))) as parser:
        assert parser._setup.template_kwargs == expected
