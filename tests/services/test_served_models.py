"""A reward model and a teacher behind a real `vllm serve`, against transformers in float64."""

from contextlib import closing

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer
from vllm_server import vllm_serve

from megarl.config import parse_config
from megarl.rollout.task import reward_pool
from megarl.rollout.teacher.client import Question
from megarl.rollout.teacher.served import Teacher
from megarl.types import Prompt

pytestmark = [pytest.mark.processes, pytest.mark.full]
RESPONSES = ["15", "14", "3+12=15", "7"]


def config_of(**sections):
    return parse_config({"model": {"path": "m"}, "data": {"train": "arithmetic"}, **sections})


def test_a_reward_models_scores_are_its_raw_outputs_or_their_sigmoid(llama, tmp_path):
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(llama, num_labels=1).requires_grad_(False)
    tokenizer = AutoTokenizer.from_pretrained(llama)
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"
    tokenizer.chat_template += "{% if add_generation_prompt %}={% endif %}"
    model.score.weight.normal_(0, 3)
    for part in (model, tokenizer):
        part.save_pretrained(tmp_path)
    chats = [[{"role": "user", "content": "12+3="}, {"role": "assistant", "content": text}] for text in RESPONSES]
    ids = [tokenizer.apply_chat_template(chat, return_tensors="pt")["input_ids"] for chat in chats]
    raw = torch.cat([model.double()(one).logits[0] for one in ids])
    assert raw.abs().max() > 17  # where a float32 sigmoid is saturated
    with vllm_serve(tmp_path, "--runner", "pooling") as url:
        for setting, expected in (({}, raw), ({"probabilities": True}, raw.sigmoid())):
            judge = {"url": f"{url}/v1", "model": str(tmp_path), "api": "classify", **setting}
            with reward_pool(config_of(reward={"name": "judge", "judge": judge}).reward) as pool:
                reference = pool.reference(Prompt("rows:1", "12+3=", np.zeros(0), "15", "rows"))
                *verdicts, too_long = pool.grade([(text, reference, False) for text in (*RESPONSES, "1+" * 600)])
            assert [one.score for one in verdicts] == pytest.approx(
                expected.tolist(), abs=1e-5 * raw.abs().max().item()
            )
            assert too_long.status == "error" and "BadRequestError" in too_long.reason


def test_a_teachers_log_probs_are_the_models(llama):
    ids = torch.randint(2, 30, (40,), generator=torch.Generator().manual_seed(0))
    model = AutoModelForCausalLM.from_pretrained(llama, dtype=torch.float64).requires_grad_(False)
    rows = model(ids[None]).logits[0, 9:-1].log_softmax(-1)
    with vllm_serve(llama) as url:
        config = config_of(recipe="on_policy_distillation", teacher={"url": f"{url}/v1", "model": str(llama)})
        with closing(Teacher(config)) as teacher:
            found = teacher.ask(Question(ids.tolist(), ids[10:].tolist(), 5))
    expected = torch.cat([rows.gather(1, ids[10:, None]), rows.topk(5).values], 1)
    assert found["teacher_ids"].tolist() == rows.topk(5).indices.tolist()
    assert found["teacher_logprobs"] == pytest.approx(expected.numpy(), abs=1e-4)
