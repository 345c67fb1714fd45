"""A prompt may end with the start of the assistant's turn: the policy continues it, and the reward reads both."""

import json

import pytest
from chat_templates import TEMPLATES, families, tokenizer_for
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from megarl.config.data import DataConfig
from megarl.config.model import ModelConfig
from megarl.config.sections import Config
from megarl.data.chat.templates import CLOCK
from megarl.data.checks.prompt_checks import check_prompts
from megarl.data.loading import load_problems, load_splits
from megarl.data.prompts import load_prompts
from megarl.rollout.decoding import Reader
from megarl.types import UserError

ASKED = {"role": "user", "content": "What is 6 + 7?"}


def data_with(folder, prefill, **settings):
    row = {"question": [ASKED, {"role": "assistant", "content": prefill}], "answer": "13"}
    (folder / "rows.jsonl").write_text(json.dumps(row) + "\n")
    return DataConfig(train=str(folder / "rows.jsonl"), **{"chat_template": True} | settings)


def prompt_and_reader(folder, tokenizer, prefill, **settings):
    data = data_with(folder, prefill, **settings)
    check_prompts(data, load_problems(data, "train"), tokenizer, len(tokenizer))
    (prompt,) = load_prompts(data, "train", tokenizer).prompts
    return prompt, Reader(Config(model=ModelConfig(path=str(folder)), data=data), tokenizer)


@families()
@pytest.mark.parametrize("prefill", ["<think>", "Let me solve this step by step.\n<think>", "The sum is"])
def test_the_policy_continues_the_prefill_and_the_reward_reads_it_once(tmp_path, family, make, prefill):
    tokenizer = make()
    prompt, reader = prompt_and_reader(tmp_path, tokenizer, prefill)
    turn = tokenizer.decode(prompt.token_ids).rpartition(ASKED["content"])[2]
    assert turn.endswith(prefill) and turn.count("<think>") <= 1
    response = tokenizer(" 13", add_special_tokens=False)["input_ids"]
    assert reader.read(response, prompt.token_ids, prompt.prefill) == f"{prefill} 13"
    assert reader.continuation(f"{prefill} 13", prompt.token_ids, prompt.prefill) == " 13"


@families("qwen2_5", "qwen3", "qwen3_5", "gpt_oss", "llama3", "gemma3", "r1_distill")
def test_a_plain_prefill_stands_where_transformers_continues_it(tmp_path, family, make):
    tokenizer = make()
    prompt, _ = prompt_and_reader(tmp_path, tokenizer, "The sum is", chat_rendering="transformers")
    chat = [ASKED, {"role": "assistant", "content": "The sum is"}]
    theirs = tokenizer.apply_chat_template(
        chat, tokenize=False, continue_final_message=True, strftime_now=CLOCK.strftime
    )
    assert tokenizer.decode(prompt.token_ids) == theirs


def test_a_prefill_that_ends_the_reasoning_keeps_the_tag_that_the_template_opens(tmp_path):
    tokenizer = tokenizer_for(TEMPLATES["r1_distill"])
    prompt, reader = prompt_and_reader(tmp_path, tokenizer, "Easy.</think>")
    response = tokenizer("13", add_special_tokens=False)["input_ids"]
    assert reader.read(response, prompt.token_ids, prompt.prefill) == "<think>\nEasy.</think>13"


def test_the_first_sampled_token_keeps_its_space_under_sentencepiece(tmp_path):
    words = Tokenizer(models.WordLevel({"?": 0, "</s>": 1, "▁is": 2, "▁13": 3}, unk_token="?"))
    words.pre_tokenizer, words.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")
    reader = Reader(Config(model=ModelConfig(path=str(tmp_path)), data=DataConfig(train="x")), tokenizer)
    assert reader.read([3], [0, 2], "is") == "is 13"


def test_another_prefill_is_other_data(tmp_path):
    first, second = (load_problems(data_with(tmp_path, text), "train").further_digests for text in ("<think>", "So"))
    assert first != second


@pytest.mark.parametrize("response", ["13", "It is \\boxed{13}."])
def test_a_whole_response_is_no_prefill(tmp_path, response):
    with pytest.raises(UserError, match="ends with a turn of the assistant that has the answer; remove that turn"):
        load_problems(data_with(tmp_path, response), "train")


def test_sft_does_not_lose_a_prefill(tmp_path):
    with pytest.raises(UserError, match="ends with a turn of the assistant"):
        load_splits(data_with(tmp_path, "<think>"), "sft")
