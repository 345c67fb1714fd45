"""megarl's side of step.py's episodes: whatever the policy writes, the tool answers it."""

from typing import Any

from tools.bench.trl_step import dense, look_up


async def play(episode: Any) -> float:
    for turn in range(episode.columns["turns"]):
        if turn:
            episode.say(look_up("sum"), role="tool")
        text = await episode.generate(max_tokens=episode.columns["turn_tokens"])
    return dense([text])[0]
