"""What follows from an episode that raises or times out."""

import pytest
from scripted_episodes import answer, call, config_in, in_turns, play, results_of

pytestmark = pytest.mark.processes

CODE = '''
import asyncio, os, time, types
from pathlib import Path

async def agent(episode):
    if episode.problem != "before a turn":
        await episode.generate()
    while episode.problem == "out of tokens":
        episode.say("more " * 50, role="user")
        await episode.generate()
    refusal = Exception()
    refusal.response = types.SimpleNamespace(status_code=429)
    causes = {"reset": ExceptionGroup("tasks", [ConnectionResetError()]), "refused": refusal}
    raise RuntimeError("no such tool") from causes.get(episode.problem)

URLS, BOTH = [], asyncio.Barrier(2)

async def sharing(episode):
    from megarl.environments import chat_endpoint
    from openai import AsyncOpenAI

    async with chat_endpoint(episode) as url:
        URLS.append(url)
        await BOTH.wait()
        client = AsyncOpenAI(base_url=URLS[0], api_key="none")
        await client.chat.completions.create(model="policy", messages=episode.conversation)
        await BOTH.wait()
    return 1.0

def look():
    """Look."""
    if not Path("pid").exists():
        Path("pid").write_text(str(os.getpid()))
        time.sleep(1000)
    time.sleep(0.5)
    return "runs" if Path("/proc", Path("pid").read_text()).exists() else "stopped"
'''


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "kit.py").write_text(CODE)


def test_only_an_exception_that_the_policy_can_have_caused_gets_the_error_score(tmp_path):
    rows = [{"question": text} for text in ("mistake", "out of tokens", "before a turn", "reset", "refused")]
    config = config_in(tmp_path, {"name": "kit:agent", "error_score": -1.0}, rows, tokens=200)
    (mistake, long, *masked), _ = play(config, tmp_path, lambda _: answer("so"))
    assert (mistake.score, mistake.failure, mistake.episode["tool_errors"]) == (-1, None, 1)
    assert (long.score, long.failure, long.truncated) == (None, None, True)
    assert [(one.score, one.failure) for one in masked] == [(None, "RuntimeError: no such tool")] * 3


def test_a_tool_that_has_timed_out_stops_and_costs_no_other_episode(tmp_path):
    rows = [{"question": str(i)} for i in range(7)]
    config = config_in(tmp_path, {"tools": ["kit:look"], "seconds": 2, "concurrency": 1}, rows)
    (first, *later), _ = play(config, tmp_path, in_turns(call("look", {}), answer("so")))
    assert "silent" in first.failure and not any(one.failure for one in later) and results_of(later[-1]) == ["stopped"]


@pytest.mark.full
def test_with_a_shared_client_the_episode_that_gets_all_turns_is_not_trained_either(tmp_path):
    environment = {"name": "kit:sharing", "error_score": 0.0, "seconds": 300}
    config = config_in(tmp_path, environment, [{"question": "1?"}, {"question": "2?"}], family="qwen2_5")
    responses, contexts = play(config, tmp_path, lambda _: "so<|im_end|>")
    assert len(contexts) == 2 and all("create the client inside each episode" in one.failure for one in responses)
