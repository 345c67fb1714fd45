"""Play episodes in real workers against a policy that follows a script."""

import asyncio
import json
from contextlib import closing, contextmanager

import numpy as np
from chat_templates import TEMPLATES, tokenizer_for
from safetensors.torch import load_file, save_file
from tiny_models import make_model

from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.data.tasks import load_tasks
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.multi_turn.episodes import Episodes


def config_in(folder, environment, rows=({"question": "1?"},), family="gpt_oss", tokens=4000, **data):
    """A config whose model is only a tokenizer. megarl parses gpt-oss's calls itself, which spares vLLM's start."""
    model = folder / family
    if not model.exists():
        tokenizer_for(TEMPLATES[family]).save_pretrained(model)
        (model / "config.json").write_text('{"model_type": "llama"}')
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    usual = {"train": str(folder / "rows.jsonl"), "answer_key": None, "chat_template": True, "max_prompt_tokens": 4000}
    return parse_config(
        {
            "model": {"path": str(model)},
            "data": usual | data,
            "schedule": {"prompts_per_step": 1},
            "rollout": {"max_response_tokens": tokens},
            "environment": {"workers": 1} | environment,
        }
    )


def call(name, arguments):
    text = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return f" to=functions.{name}<|channel|>commentary json<|message|>{text}<|call|>"


def answer(text):
    return f"<|channel|>final<|message|>{text}<|return|>"


class ScriptedPool:
    """Stands in for the engines. `policy(context)` returns the text of the next turn."""

    version = 0

    def __init__(self, tokenizer, policy):
        self.tokenizer, self.policy, self.contexts = tokenizer, policy, []

    async def generate(self, requests, sampling, **_):
        return [self._response(request, sampling.max_tokens) for request in requests]

    def _response(self, request, limit):
        self.contexts.append(context := self.tokenizer.decode(request.prompt_ids))
        whole = self.tokenizer(self.policy(context), add_special_tokens=False)["input_ids"]
        ids = np.array(whole[:limit], np.int32)
        reason = "length" if len(whole) > limit else "stop"
        return Response(ids, np.zeros(len(ids), np.float32), reason, np.zeros(len(ids), np.int32))


def in_turns(*turns):
    """Return the policy that writes these turns of gpt-oss, one after the other."""
    return lambda context: turns[context.count("<|start|>assistant") - 1]


@contextmanager
def playing(config, folder, policy):
    """In an event loop: yield a function that plays each problem of data.train, with its `episodes` and `contexts`."""
    tokenizer = load_tokenizer(config.model.path)
    prompts = load_prompts(config.data, "train", tokenizer, load_tasks(config, "train")["train"]).prompts
    pool, sampling = ScriptedPool(tokenizer, policy), Sampling(1.0, 1.0, 0, config.rollout.max_response_tokens)
    requests = [Request(prompt.token_ids.tolist(), seed) for seed, prompt in enumerate(prompts)]
    with closing(Episodes(config, Reader(config, tokenizer), pool, folder, print)) as episodes:

        def start(count=None, is_evaluation=False):
            return episodes.play(prompts[:count], requests[:count], sampling, lambda *_: None, is_evaluation)

        start.episodes, start.contexts = episodes, pool.contexts
        yield start


def play(config, folder, policy):
    """Return a response for each problem of data.train, and the contexts that the policy has read."""

    async def played():
        with playing(config, folder, policy) as start:
            return await start(), start.contexts

    return asyncio.run(played())


def results_of(response):
    return [message["content"] for message in response.messages if message["role"] == "tool"]


def calling_model(folder, calls):
    """A tiny model for real engines. Its likely tokens are the end of a turn, and each of these calls as a whole."""
    tokenizer, texts = tokenizer_for(TEMPLATES["gpt_oss"]), [text.removesuffix("<|call|>") for text in calls]
    tokenizer.add_tokens(texts)
    end, *likely = tokenizer.convert_tokens_to_ids(["<|return|>", *texts])
    keys = {"eos_token_id": end, "vocab_size": len(tokenizer), "num_hidden_layers": 2, "max_position_embeddings": 4096}
    weights = make_model(folder, "llama", tie_word_embeddings=False, **keys) / "model.safetensors"
    tokenizer.save_pretrained(folder)
    tensors = load_file(weights)
    head, width = tensors["lm_head.weight"], tensors["lm_head.weight"].size(1)
    tensors["model.embed_tokens.weight"][:, 0], tensors["model.norm.weight"][0] = 100, width**-0.5
    head[:, 0], head[likely, 0], head[end, 0] = 0, 12, 12 + np.log(len(likely))  # so this column is a bias
    save_file(tensors, weights, {"format": "pt"})
    return folder
