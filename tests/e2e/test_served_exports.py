"""A real `vllm serve` of a moved export, started as its card says, repeats the run's last evaluation."""

import json
import re
import shlex
import shutil
from contextlib import contextmanager

import numpy as np
import pytest
from chat_templates import TEMPLATES, tokenizer_for
from openai import OpenAI
from peft_folders import make_adapter
from pictures import encoded, pixels, url_part, write_rows
from safetensors.torch import load_file, save_file
from small_runs import rows_of, write_config
from tiny_models import make_model
from tokenizers import AddedToken
from vllm_server import vllm_serve
from whole_runs import train

pytestmark = [pytest.mark.full, pytest.mark.processes]

TOKENS, QUESTIONS = 8, ["1+1=", "12+30=", "7+5=", "9+9="]
TEMPLATE = "{{ strftime_now('%d %b %Y') }}{% if brief %}Be brief.{% endif %}" + TEMPLATES["qwen2_5"]
CALL = '<tool_call>\n{"name": "add", "arguments": {"a": 6}}\n</tool_call>'
SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
TOOLS = [{"type": "function", "function": {"name": "add", "description": "Adds.", "parameters": SCHEMA}}]
OWN = f"""
import zlib
from openai import AsyncOpenAI
from megarl.environments import chat_endpoint

def coin(response, answer):
    return zlib.crc32(response.encode()) % 2

async def play(episode):
    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none") as client:
        chat = [*episode.conversation]
        for _ in range(2):
            done = await client.chat.completions.create(model="m", messages=chat, tools={TOOLS}, max_tokens={TOKENS})
            chat.append(message := done.choices[0].message)
            if not message.tool_calls:
                return 0
            chat.append(dict(role="tool", tool_call_id=message.tool_calls[0].id, content="13"))
        return 1
"""
# Records what the run's engine reads and writes when it is greedy, which it is only in evaluations.
HOOK = """
import json, os
if os.environ.get("MEGARL_PROCESS", "").startswith("engine"):
    from megarl.rollout.engines.vllm_engine import import_vllm
    import_vllm()
    from vllm.v1.core.sched.scheduler import Scheduler
    update = Scheduler.update_from_output

    def recorded(self, *arguments):
        requests, results = dict(self.requests), update(self, *arguments)
        with open(FILE, "a") as file:
            for output in (output for result in results.values() for output in result.outputs):
                if (request := requests[output.request_id]).sampling_params.temperature == 0:
                    logprob = float(output.new_logprobs.logprobs[0][0])
                    print(json.dumps([list(request.all_token_ids), logprob]), file=file)
        return results

    Scheduler.update_from_output = recorded
"""


def chat_model(folder, calls=False):
    """Its own generation settings would change even greedy responses. With `calls`, it calls a tool, then stops."""
    tokenizer = tokenizer_for(TEMPLATE)
    tokenizer.add_tokens([AddedToken(CALL, normalized=False)])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "tie_word_embeddings": False}
    tokenizer.save_pretrained(make_model(folder, "llama", eos_token_id=tokenizer.eos_token_id, **shape))
    own = {"eos_token_id": tokenizer.eos_token_id, "repetition_penalty": 2.0, "max_new_tokens": 3}
    (folder / "generation_config.json").write_text(json.dumps(own))
    if calls:
        weights = {name: one.clone() for name, one in load_file(folder / "model.safetensors").items()}
        call, end = tokenizer.convert_tokens_to_ids([CALL, "<|im_end|>"])
        embedding, head = weights["model.embed_tokens.weight"], weights["lm_head.weight"]
        embedding[:, 0], embedding[call, 0], head[:, 0], head[call, 0], head[end, 0] = 30, -30, 0, 0.65, -0.65
        save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


def trained(folder, model, *settings, rows=None, export="hf"):
    """Train, move the export away and delete the rest. Return tokens -> the last one's log-prob in the evaluation."""
    folder.mkdir(exist_ok=True)
    file = write_rows(folder / "rows.jsonl", *rows or ({"question": question} for question in QUESTIONS))
    (folder / "own.py").write_text(OWN)
    (folder / "hook.py").write_text(HOOK.replace("FILE", repr(str(folder.with_name("greedy.jsonl")))))
    config = write_config(
        folder,
        model,
        1,
        run={"steps": 1},
        recipe="grpo",
        data={
            "train": file,
            "eval": file,
            "decontaminate": False,
            "answer_key": None,
            "chat_template": True,
            "max_prompt_tokens": 300,
        },
        reward={"name": "own:coin", "grade_truncated": True},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 8},
        rollout={"max_response_tokens": TOKENS},
        eval={"temperature": 0.0, "samples_per_prompt": 1},
    )
    train(config, "run", *settings, folder=folder, variables={"MEGARL_TEST_HOOK": str(folder / "hook.py")})
    records = rows_of(folder.with_name("greedy.jsonl"))
    count = sum(row["tokens"] for row in rows_of(folder / "run/samples/eval_000001.jsonl"))
    last = {tuple(tokens): logprob for tokens, logprob in records[-count:]}
    assert abs(last.get(tuple(records[0][0]), 1) - records[0][1]) > 1e-3, "training has changed the policy"
    (folder / "run" / export).rename(folder.with_name("moved"))
    shutil.rmtree(folder)
    return last


@contextmanager
def served(tmp_path, evaluated, **variables):
    """Provide a function that returns the reply to a chat, once it has compared that with the evaluation."""
    command = re.search(r"```sh\n(.*?)```", (tmp_path / "moved/README.md").read_text(), re.S)[1]
    arguments, seen = shlex.split(command.replace("\\\n", ""))[2:], set()
    if "--enable-lora" in arguments:  # the card's bfloat16 is for GPUs; a CPU can compute as the fp32 run did
        arguments += ["--dtype", "float32"]
    with (
        vllm_serve(*arguments, folder=tmp_path / "moved", variables=variables) as url,
        OpenAI(base_url=f"{url}/v1", api_key="none") as client,
    ):

        def ask(content, *later, **options):
            options |= {
                "temperature": 0,
                "max_tokens": TOKENS,
                "logprobs": True,
                "extra_body": {"return_token_ids": True},
            }
            chat = [{"role": "user", "content": content}, *later]
            (choice,) = (done := client.chat.completions.create(model="policy", messages=chat, **options)).choices
            steps = [(*done.prompt_token_ids, *choice.token_ids[: i + 1]) for i in range(len(choice.token_ids))]
            assert [step for step in steps if step not in evaluated] == [], next(iter(evaluated))
            differences = np.subtract([one.logprob for one in choice.logprobs.content], [*map(evaluated.get, steps)])
            print(f"largest difference of a log-prob: {abs(differences).max():.1e}")
            assert abs(differences).max() < 1e-4
            seen.update(steps)
            return choice.message

        yield ask
    assert seen == evaluated.keys()


def test_a_text_run(tmp_path):
    evaluated = trained(tmp_path / "a", chat_model(tmp_path / "a/model"), "data.chat_template_kwargs.brief=true")
    with served(tmp_path, evaluated) as ask:
        for question in QUESTIONS:
            ask(question)


def test_a_tool_run(tmp_path):
    settings = (
        "environment.name=own:play",
        "reward.name=environment",
        "rollout.max_response_tokens=150",
        "optim.lr=5e-3",
    )
    evaluated = trained(tmp_path / "a", chat_model(tmp_path / "a/model", calls=True), *settings)
    with served(tmp_path, evaluated) as ask:
        for question in QUESTIONS:
            (call,) = (message := ask(question, tools=TOOLS)).tool_calls
            ask(question, message, {"role": "tool", "tool_call_id": call.id, "content": "13"}, tools=TOOLS)


@pytest.mark.parametrize(
    ("model_type", "setting"), [("idefics3", "do_image_splitting=false"), ("qwen3_vl", "max_pixels=256")]
)
def test_an_image_run(tmp_path, vision_model, with_torchvision, model_type, setting):
    images = [url_part(encoded(pixels(i, 41, 29, mode))) for i, mode in enumerate(("RGB", "RGBA", "LA", "P"))]
    rows = [{"question": question, "image": image} for question, image in zip(QUESTIONS, images, strict=True)]
    settings = "data.images=true", "data.image_cache=cache", f"data.image_processor.{setting}"
    evaluated = trained(tmp_path / "a", vision_model(model_type), *settings, rows=rows)
    with served(tmp_path, evaluated) as ask:
        for row in rows:
            ask([row["image"], {"type": "text", "text": row["question"]}])


def test_a_lora_run_that_starts_from_an_adapter_of_a_hub_model(tmp_path):
    base = chat_model(tmp_path / "a/cache/models--org--tiny/snapshots" / ("a" * 40))
    shutil.copytree(tmp_path / "a/cache", tmp_path / "other_cache")
    settings = "learner.lora.rank=6", "data.chat_template_kwargs.brief=true", "learner.tensor_model_parallel_size=2"
    evaluated = trained(tmp_path / "a", make_adapter(tmp_path / "a/tuned", base), *settings, export="adapter")
    with served(tmp_path, evaluated, HF_HUB_CACHE=str(tmp_path / "other_cache")) as ask:
        for question in QUESTIONS:
            ask(question)
