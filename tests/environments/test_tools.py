"""The built-in tool loop, in real workers, against a scripted policy."""

import json
import socket
import subprocess
import sys
from dataclasses import replace

import pytest
from scripted_episodes import ScriptedPool, answer, call, calling_model, config_in, in_turns, play, results_of
from small_runs import gone, metrics_of, rows_of, write_config
from waiting import wait_until
from whole_runs import train

from megarl.data.tasks import load_tasks
from megarl.grammar_masks import packed
from megarl.loop.preflight.environment import check_episodes
from megarl.runtime.messages.terminal import HarmfulFinding, findings_of
from megarl.types import ServiceDown, UserError

pytestmark = pytest.mark.processes

TOOLS = '''
import asyncio, sqlite3, time

def divide(a: int, b: int) -> float:
    """Divide.

    Args:
        a: Dividend.
        b: Divisor.
    """
    return a / b

async def blocks():
    """Greet."""
    await asyncio.sleep(0)
    return [{"type": "text", "text": "good "}, {"type": "text", "text": "day"}]

def leave():
    """Exit."""
    raise SystemExit(2)

async def quit():
    """Exit."""
    raise SystemExit(3)

def nap():
    """Sleep."""
    time.sleep(0.5)

def bare(a):
    return a

class Counter:
    def __init__(self):
        self._base = sqlite3.connect(":memory:")  # which works only in the thread that made it

    def reset(self, goal, **row):
        self._count, self._goal = 0, goal
        return f" Count to {goal}."

    def step(self, by: int) -> int:
        """Count.

        Args:
            by: How far.
        """
        (self._count,) = self._base.execute("select ? + ?", (self._count, by)).fetchone()
        return self._count

    async def get_reward(self):
        return self._count / self._goal

class Quiet:
    def reset(self, question, goal):
        pass

class Unready:
    pass
'''
SERVER = '''
import os, sys
from mcp.server import MCPServer

server = MCPServer("notes")

@server.tool()
def look_up(word: str) -> str:
    """Look a word up."""
    if word == "crash":
        os._exit(1)
    return {"owl": os.environ.get("MEANING", "a bird")}[word]

@server.tool()
def erase() -> str:
    """Erase all."""
    return "erased"

server.run("streamable-http", port=int(sys.argv[1])) if sys.argv[1:] else server.run()
'''


@pytest.fixture(scope="module")
def here(tmp_path_factory):
    folder = tmp_path_factory.mktemp("here")
    (folder / "kit.py").write_text(TOOLS)
    (folder / "notes.py").write_text(SERVER)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        yield folder


def test_results_and_errors_go_back_to_the_policy(here):
    calls = [call("divide", {"a": 6, "b": 4}), call("blocks", {}), call("divide", {"a": 1, "b": 0})]
    calls += [call("divide", {"a": 1}), call("divide", "{6, 4"), call("multiply", {}), call("leave", {})]
    calls += [call("quit", {})]
    bare = here / "bare"  # an interpreter without any package
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", bare], check=True)
    tools = ["kit:divide", "kit:blocks", "kit:leave", "kit:quit"]
    config = config_in(here, {"tools": tools, "python": f"{bare}/bin/python"})
    (response,), contexts = play(config, here, in_turns(*calls, answer("1.5")))
    errors = ["division by zero", "divide() missing 1 required positional argument: 'b'"]
    errors += ["The arguments must be a JSON object.", "Tool multiply not found.", "SystemExit: 2", "SystemExit: 3"]
    assert results_of(response) == ["1.5", "good day", *(str({"error": error}) for error in errors)]
    assert (response.failure, response.score, response.finish_reason) == (None, None, "stop")
    assert '"b": {"type": "integer", "description": "Divisor."}' in contexts[0] and "good day" in contexts[2]
    assert response.episode["tool_errors"] == 6


def test_calls_after_the_last_round_are_not_answered(here):
    config = config_in(here, {"tools": "kit:blocks", "max_tool_rounds": 2})
    (response,), contexts = play(config, here, lambda _: call("blocks", {}))
    assert results_of(response) == ["good day"] * 2 and len(contexts) == 3 and not response.truncated


def test_a_factorys_instances_keep_episodes_apart_and_score_them(here):
    rows = [{"question": "Go.", "goal": goal, "environment": "count"} for goal in (4, 8, 16, 100)]
    rows.append({"question": "Rest.", "goal": 0, "environment": "rest"})
    environment = {"factory": {"count": "kit:Counter", "rest": "kit:Quiet"}, "tools": ["kit:blocks"], "concurrency": 2}
    turns = in_turns(call("step", {"by": 1}), call("step", {"by": 3}), answer("done"))

    def policy(context):
        return turns(context).replace("done", "on " * 1000 if "Count to 100." in context else "done")

    responses, contexts = play(config_in(here, environment, rows, tokens=600), here, policy)
    assert [response.score for response in responses] == [1.0, 0.5, 0.25, 0.04, None]  # also when out of tokens
    assert [results_of(response) for response in responses[:4]] == [["1", "4"]] * 4
    assert results_of(responses[4])[0] == str({"error": "Tool step not found."})
    assert all('"blocks"' in text and ('"step"' in text) == ("Go. Count to " in text) for text in contexts)


@pytest.mark.full
def test_a_turn_may_have_several_calls_or_a_malformed_one(here):
    def written(name, **arguments):
        return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"

    several = written("nap") * 6 + written("blocks") + written("divide", a=1, b=2)  # together over the time limit
    turns = [several, '<tool_call>{"name": divide}</tool_call>', "0.5"]
    config = config_in(here, {"tools": ["kit:divide", "kit:blocks", "kit:nap"], "seconds": 2}, family="qwen2_5")
    (response,), _ = play(config, here, lambda text: turns[text.count("<|im_start|>assistant") - 1] + "<|im_end|>")
    assert results_of(response)[6:] == ["good day", "0.5", str({"error": "The tool call could not be parsed."})]


@pytest.mark.full
@pytest.mark.needs("bwrap")
def test_the_python_tool_runs_programs_in_the_sandbox(here):
    programs = ["print(6 * 7)", "print(1); 1 / 0", f"open({str(here / 'kit.py')!r})", "while True: pass"]
    config = config_in(here, {"tools": ["python"], "sandbox": {"seconds": 1, "output_characters": 10}})
    calls = [call("python", {"code": code}) for code in [*programs, "print('a' * 50, end='z')"]]
    (response,), _ = play(config, here, in_turns(*calls, answer("42")))
    printed, failed, hidden, endless, long = results_of(response)
    assert printed == "42\n" and failed == str({"error": "1\nZeroDivisionError: division by zero"})
    assert "FileNotFoundError" in hidden and endless == str({"error": "time limit"})
    assert long == "aaaaa\n[41 characters left out]\naaaaz"


def looks_up(context):
    word = context.partition("<|start|>user<|message|>")[2].partition("<|end|>")[0]
    return in_turns(call("look_up", {"word": word}), answer("so"))(context)


@pytest.mark.full
def test_an_mcp_server_that_dies_costs_its_episode_and_is_started_again(here, monkeypatch):
    monkeypatch.setenv("OWL", "a night bird")
    server = {"command": sys.executable, "args": ["notes.py"], "env": {"MEANING": "${OWL}"}, "tools": ["look_up"]}
    rows = [{"question": word} for word in ("owl", "elk", "crash", "owl")]
    config = config_in(here, {"mcp_servers": {"notes": server}, "concurrency": 1}, rows)
    (first, unknown, crashed, again), contexts = play(config, here, looks_up)
    assert results_of(first) == results_of(again) == ["a night bird"]
    assert results_of(unknown)[0].startswith("{'error': ") and unknown.failure is None
    assert "environment.mcp_servers.notes doesn't answer" in crashed.failure
    assert "Look a word up." in contexts[0] and "erase" not in contexts[0]


@pytest.mark.full
def test_an_mcp_server_at_a_url_serves_tools_until_it_is_gone(here):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    environment = {"mcp_servers": {"notes": {"url": f"http://127.0.0.1:{port}/mcp"}}, "concurrency": 1}
    environment["wait_minutes"] = 0
    with subprocess.Popen([sys.executable, "notes.py", str(port)]) as server:
        try:
            wait_until(listens)
            (first,), _ = play(config_in(here, environment, [{"question": "owl"}]), here, looks_up)
            with pytest.raises(ServiceDown, match="environment.mcp_servers.notes doesn't answer"):
                play(config_in(here, environment, [{"question": "crash"}]), here, looks_up)
        finally:
            server.kill()
    assert results_of(first) == ["a bird"]


@pytest.mark.full
@pytest.mark.needs("bwrap")
def test_a_run_trains_with_a_factory_a_server_and_python_together(here, tmp_path):
    calls = [call("step", {"by": 7}), call("look_up", {"word": "owl"}), call("python", {"code": "print(6 * 7)"})]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"question": "Go.", "goal": n}) + "\n" for n in (7, 14)))
    server = {"command": sys.executable, "args": ["notes.py"]}
    config = write_config(
        tmp_path,
        calling_model(tmp_path / "model", calls),
        1,
        recipe="grpo",
        data={"train": str(tmp_path / "rows.jsonl"), "answer_key": None, "chat_template": True},
        schedule={"prompts_per_step": 2, "samples_per_prompt": 12},
        rollout={"max_response_tokens": 400, "engines": 1},
        environment={"tools": ["python"], "factory": "kit:Counter", "mcp_servers": {"notes": server}, "workers": 1},
    )
    train(config, run := tmp_path / "run", "data.max_prompt_tokens=2000", folder=here)
    assert gone(run, 60)
    (step,) = metrics_of(run)
    assert step["reward/error"] == 0 and step["optim/grad_norm"] > 0
    turns = [turn for file in run.glob("samples/*.jsonl") for row in rows_of(file) for turn in row["turns"]]
    assert {"7", "a bird", "42\n"} <= {message["content"] for turn in turns for message in turn["given"]}


def full(*case):
    return pytest.param(*case, marks=pytest.mark.full)


@pytest.mark.parametrize(
    ("environment", "more", "words"),
    [
        ({"tools": ["kit:bare"]}, {}, "environment.tools=kit:bare: Cannot generate JSON schema for bare"),
        ({"tools": ["kit:divide"]}, {"family": "gemma3"}, "chat template drops tools"),
        ({"tools": ["kit divide"]}, {}, "'kit divide' is not a tool"),
        ({"tools": ["kit:divide"], "name": "kit:play"}, {}, "both define the environment"),
        ({"tools": ["python"], "seconds": 10}, {}, "raise environment.seconds above 15"),
        ({"mcp_servers": {"a": {"args": ["x"]}}}, {}, "set either command"),
        full({"tools": ["kit:divide"]}, {"chat_template": False}, "set data.chat_template=true"),
        full({"tools": ["kit:divide"]}, {"max_prompt_tokens": 40}, "with the tools' schemas, 1 of 1 prompts"),
        full({"tools": ["kit:divide", "kit:divide"]}, {}, "two tools called divide"),
        full({"factory": "kit:Unready"}, {}, "has no method reset"),
        full({"factory": {"count": "kit:Counter"}}, {}, "the column environment is None"),
        full({"mcp_servers": {"a": {"command": "false"}}}, {}, "environment.mcp_servers.a doesn't answer"),
        full({"mcp_servers": {"a": {"command": "./none"}}}, {}, "FileNotFoundError"),
        full({"mcp_servers": {"a": {"command": "true", "env": {"A": "${UNSET_HERE}"}}}}, {}, "no environment variable"),
    ],
)
def test_tools_that_cannot_work_are_refused_before_the_run(here, environment, more, words):
    with pytest.raises(UserError) as refused:
        config = config_in(here, environment, **more)
        check_episodes(config, load_tasks(config, "train"))
    assert words in str(refused.value) and "\n" not in str(refused.value)


@pytest.mark.full
def test_the_advised_limit_holds_the_prompts_that_it_lets_in(here):
    def findings(limit):
        rows = [{"question": "1? " * count} for count in (*[1] * 8, *range(20, 140, 20))]
        config = config_in(here, {"tools": ["kit:divide"]}, rows, max_prompt_tokens=limit)
        return findings_of(lambda: check_episodes(config, load_tasks(config, "train")))

    with pytest.raises(UserError, match="with the tools' schemas") as refused:
        findings(60)
    assert not findings(int(str(refused.value).rpartition("raise it to ")[2].partition(",")[0]))


@pytest.mark.full
def test_a_reward_that_every_factory_replaces_is_refused(here):
    def with_format(config):
        return config.model_copy(update={"reward": config.reward.model_copy(update={"name": "format"})})

    config = config_in(here, {"factory": "kit:Counter"})
    assert not findings_of(lambda: check_episodes(config, {}))
    with pytest.raises(HarmfulFinding, match="reward.name=format is ignored"):
        check_episodes(with_format(config), {})
    mixed = config_in(here, {"factory": {"count": "kit:Counter", "rest": "kit:Quiet"}})
    assert not findings_of(lambda: check_episodes(with_format(mixed), {}))


def test_a_call_that_no_parser_returns_is_an_error_and_not_the_answer(here):
    turns = in_turns(
        " to=python<|channel|>analysis<|message|>1<|call|>", call("blocks", {}).replace("functions.", ""), answer("1")
    )
    (response,), _ = play(config_in(here, {"tools": "kit:blocks"}), here, turns)
    assert results_of(response) == [str({"error": "The tool call could not be parsed."}), "good day"]
    assert response.episode["tool_errors"] == 1


def test_the_user_is_told_if_grammars_leave_little_to_train(here, monkeypatch, capsys):
    def forced(*arguments, free=ScriptedPool._response):
        turn = free(*arguments)
        return replace(turn, grammar_index=turn.token_ids * 0 + 1, grammar_masks=[packed(bytes([1]))])

    monkeypatch.setattr(ScriptedPool, "_response", forced)
    play(config_in(here, {"tools": "kit:blocks"}), here, lambda _: answer("1"))
    assert "grammars force over 90%" in capsys.readouterr().err
