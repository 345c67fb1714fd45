"""How busy concurrent episodes with a slow tool keep a scripted engine, and what they cost on the CPU.

Everything but the engine is real: the episodes, their worker, the chat template and vLLM's tool parser.
"""

import argparse
import asyncio
import contextlib
import heapq
import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
import psutil

from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import encode_prompts
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.multi_turn.episodes import Episodes
from megarl.types import Prompt

TOOL = '''
import asyncio, time

{kind}def look_up(word: str) -> str:
    """Look a word up.

    Args:
        word: The word.
    """
    {sleep}({seconds})
    return "a word"
'''
TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | tojson }}<|end|>{% endif %}"
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|end|>"
    "{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
CALL = 'I will look it up.<tool_call>{"name": "look_up", "arguments": {"word": "gradient"}}</tool_call><|end|>'


class ScriptedEngine:
    """Generates `slots` turns at a time, each in `seconds`: `calls` tool calls, then an answer.

    A turn's end is fixed when it is submitted: like an engine's process, this one doesn't wait for the event loop.
    """

    version = 0

    def __init__(self, tokenizer, slots: int, seconds: float, calls: int) -> None:
        self._free, self._seconds, self._calls = [0.0] * slots, seconds, calls  # when each slot is free
        self._call, self._answer = (np.array(tokenizer.encode(text), np.int32) for text in (CALL, "Done.<|end|>"))
        self._result = tokenizer.convert_tokens_to_ids("<|tool|>")

    async def generate(self, requests: list[Request], sampling: Sampling, **_: object) -> list[Response]:
        (request,) = requests
        now = time.monotonic()
        heapq.heapreplace(self._free, end := max(now, self._free[0]) + self._seconds)
        await asyncio.sleep(end - now)
        ids = self._call if request.prompt_ids.count(self._result) < self._calls else self._answer
        return [Response(ids, np.zeros(len(ids), np.float32), "stop", np.zeros(len(ids), np.int32))]


def save_tokenizer(folder: str) -> None:
    """One token for each byte, and those of the template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|end|>", chat_template=TEMPLATE)
    tokenizer.add_tokens([f"<|{role}|>" for role in ("system", "user", "assistant", "tool")], special_tokens=True)
    tokenizer.add_tokens(["<tool_call>", "</tool_call>"])
    tokenizer.save_pretrained(folder)


def usage() -> np.ndarray:
    """Return the CPU seconds and the resident MiB of this process and its workers."""
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    return np.sum([(sum(one.cpu_times()[:2]), one.memory_info().rss / 2**20) for one in processes], axis=0)


async def play(count: int, given: argparse.Namespace) -> dict[str, float]:
    environment = {"tools": ["slow:look_up"], "workers": 1}
    data = {"train": "arithmetic", "chat_template": True}
    config = parse_config({"model": {"path": "model"}, "data": data, "environment": environment})
    tokenizer = load_tokenizer("model")
    engine = ScriptedEngine(tokenizer, given.slots, given.turn_seconds, given.calls)
    prompt = Prompt("p", "What is it?", np.array(encode_prompts(config.data, ["What is it?"], tokenizer)[0]), "", "")
    with contextlib.closing(Episodes(config, Reader(config, tokenizer), engine, Path(), print)) as episodes:

        def start(count: int) -> asyncio.Task[list[Response]]:
            requests = [Request(prompt.token_ids.tolist(), seed) for seed in range(count)]
            return asyncio.create_task(episodes.play([prompt], requests, Sampling(1, 1, 0, 4096), lambda *_: None))

        await start(1)  # the workers' imports
        (cpu, idle), began, playing = usage(), time.perf_counter(), start(count)
        peak = idle
        while not playing.done():
            await asyncio.wait([playing], timeout=0.5)
            peak = max(peak, usage()[1])
        seconds, cpu = time.perf_counter() - began, usage()[0] - cpu
    for response in playing.result():
        found = response.failure, len(response.episode["turns"]), response.episode["tool_errors"]
        assert found == (None, given.calls + 1, 0), found
    busy = count * (given.calls + 1) * given.turn_seconds / (given.slots * seconds)
    return {"seconds": seconds, "busy": busy, "CPU seconds": cpu, "added MiB": peak - idle, "peak MiB": peak}


def measure(count: int, given: argparse.Namespace) -> dict[str, float]:
    kind, sleep = ("", "time.sleep") if given.blocking else ("async ", "await asyncio.sleep")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("slow.py").write_text(TOOL.format(kind=kind, sleep=sleep, seconds=given.tool_seconds))
        save_tokenizer("model")
        return asyncio.run(play(count, given))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--episodes", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--calls", type=int, default=3, help="tool calls in an episode")
    parser.add_argument("--tool-seconds", type=float, default=0.5)
    parser.add_argument("--blocking", action="store_true", help="the tool is no coroutine, and so takes a thread")
    parser.add_argument("--slots", type=int, default=256, help="turns that the engine generates at a time")
    parser.add_argument("--turn-seconds", type=float, default=1.0, help="that the engine takes for a turn")
    given = parser.parse_args()
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        for count in given.episodes:
            found = pool.submit(measure, count, given).result()
            print(f"{count} episodes: " + ", ".join(f"{name} {value:.3f}" for name, value in found.items()), flush=True)


if __name__ == "__main__":
    main()
