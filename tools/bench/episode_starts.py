"""What it costs a worker when many episodes begin together, each with the client of the first example in agents.md.

Everything but the engine is real, and the environment's settings are the defaults.
"""

import argparse
import asyncio
import contextlib
import re
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
from concurrent_episodes import ScriptedEngine, save_tokenizer

import megarl
from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import encode_prompts
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.multi_turn.episodes import Episodes
from megarl.runtime.machine import raise_file_limit
from megarl.types import Prompt

AGENT = """
import asyncio, os, time

latest = 0.0

def stamp(event):
    global latest
    latest = time.monotonic()
    with open("stamps", "a") as file:
        print(event, os.getpid(), time.process_time(), file=file)

async def timed(episode):
    stamp("begun")
    return await play(episode)

async def solve(client, problem):
    stamp("started")
    while time.monotonic() < latest + 1:  # no request takes CPU time from the others' starts
        await asyncio.sleep(1)
    await client.chat.completions.create(model="policy", messages=[{"role": "user", "content": problem}])
    return 1.0
"""


def milliseconds_per_start() -> float:
    """Return the workers' CPU time from their first episode's beginning to their last one's client, per episode."""
    stamps = [line.split() for line in Path("stamps").read_text().splitlines()]
    seconds = defaultdict[str, list[float]](list)
    for _, pid, cpu in stamps:
        seconds[pid].append(float(cpu))
    return 1000 * sum(cpu[-1] - cpu[0] for cpu in seconds.values()) / sum(event == "started" for event, *_ in stamps)


async def play(count: int) -> None:
    data = {"train": "arithmetic", "chat_template": True}
    config = parse_config({"model": {"path": "model"}, "data": data, "environment": {"name": "agent:timed"}})
    tokenizer, alarms = load_tokenizer("model"), list[str]()
    engine = ScriptedEngine(tokenizer, slots=count, seconds=0.1, calls=0)
    prompt = Prompt("p", "What is it?", np.array(encode_prompts(config.data, ["What is it?"], tokenizer)[0]), "", "")
    requests = [Request(prompt.token_ids.tolist(), seed) for seed in range(count)]
    with contextlib.closing(Episodes(config, Reader(config, tokenizer), engine, Path(), alarms.append)) as episodes:
        await episodes.play([prompt], requests[:16], Sampling(1, 1, 0, 4096), lambda *_: None)  # the workers' imports
        Path("stamps").unlink()
        began = time.perf_counter()
        responses = await episodes.play([prompt], requests, Sampling(1, 1, 0, 4096), lambda *_: None)
    print(
        f"{count} episodes: {sum(response.score == 1 for response in responses)} finished in "
        f"{time.perf_counter() - began:.1f} s, {milliseconds_per_start():.2f} ms of CPU time per start; "
        f"alarms: {alarms or 'none'}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--episodes", type=int, default=1024)
    parser.add_argument("--verify", action="store_true", help="let each client load the system's certificates")
    options = parser.parse_args()
    raise_file_limit()
    page = (Path(megarl.__file__).parents[1] / "docs/agents.md").read_text()
    example = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    example = example.replace("verify=False", f"verify={options.verify}")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("agent.py").write_text(example + AGENT)
        save_tokenizer("model")
        asyncio.run(play(options.episodes))


if __name__ == "__main__":
    main()
