"""Environments of the verifiers library, in its own interpreter (`make libraries`), with task sets of our own."""

import json
import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from scripted_episodes import answer, call, calling_model, config_in, play, results_of
from small_runs import gone, rows_of, write_config
from whole_runs import train

from megarl.config import parse_config
from megarl.data.tasks import load_tasks
from megarl.loop.preflight.data import check_services
from megarl.types import UserError

PYTHON = Path(sys.prefix, "verifiers/bin/python")
pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.needs(str(PYTHON))]

LOCKERS = """
import itertools
import verifiers.v1 as vf
from lockers.server import Doors

class Data(vf.TaskData):
    content: str

class Locker(vf.Task[Data]):
    @vf.reward(weight=2.0)
    async def found(self, trace: vf.Trace) -> float:
        if "boom" in trace.last_reply:
            raise KeyError("boom")
        return float(self.data.content in trace.last_reply)

    @vf.reward(weight=-0.25)
    async def turns(self, trace: vf.Trace) -> float:
        return trace.num_turns

class Settings(vf.TasksetConfig):
    first: int = 0
    doors: vf.SharedToolsetConfig = vf.SharedToolsetConfig()

class Lockers(vf.Taskset[Locker, Settings]):
    INFINITE = True

    @classmethod
    def toolsets(cls, config):
        return [Doors(config.doors)]

    def load(self):
        for n in itertools.count(self.config.first):
            yield Locker(Data(prompt=f"Locker {n}?", system_prompt="Look.", content=f"coin{n * n}"), self.config.task)

__all__ = ["Lockers"]
"""
DOORS = '''
import verifiers.v1 as vf

class Doors(vf.Toolset[vf.SharedToolsetConfig]):
    TOOL_PREFIX = "door"

    @vf.tool
    def open(self, number: int) -> str:
        """Open a locker."""
        return f"coin{number * number}"

if __name__ == "__main__":
    Doors.run()
'''
AUCTION = """
import verifiers.v1 as vf

class Lots(vf.Taskset[vf.Task, vf.TasksetConfig]):
    def load(self):
        return [vf.Task(vf.TaskData(prompt="Your bid?"))]

class Bidders(vf.EnvConfig):
    left: vf.AgentConfig = vf.AgentConfig()
    right: vf.AgentConfig = vf.AgentConfig()

class Auction(vf.Env[Bidders]):
    async def run(self, task, agents):
        left, right = await agents.left.run(task), await agents.right.run(task)
        lead = float(left.last_reply) - float(right.last_reply)
        left.record_reward("lead", lead)
        right.record_reward("lead", -lead)

__all__ = ["Lots", "Auction"]
"""


@pytest.fixture(scope="module")
def here(tmp_path_factory):
    folder = tmp_path_factory.mktemp("here")
    (folder / "lockers").mkdir()
    (folder / "lockers/__init__.py").write_text(LOCKERS)
    (folder / "lockers/server.py").write_text(DOORS)
    (folder / "auction.py").write_text(AUCTION)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("HOME", str(folder))  # verifiers keeps its working folders there
        yield folder


def config_of(here, taskset="lockers", train="verifiers(stop=4)", data=None, **settings):
    environment = {"python": str(PYTHON), "verifiers": {"taskset": taskset} | settings}
    return config_in(here, environment, train=train, **data or {})


@contextmanager
def served(reply):
    """Yield the URL of a chat server on this machine, whose message is `reply(messages)`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            message, streams = {"role": "assistant"} | reply(asked["messages"]), asked.get("stream")
            reason = "tool_calls" if "tool_calls" in message else "stop"
            choice = {"index": 0, "delta" if streams else "message": message, "finish_reason": reason}
            kind = "chat.completion.chunk" if streams else "chat.completion"
            body = json.dumps({"id": "1", "object": kind, "created": 0, "model": "m", "choices": [choice]})
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream" if streams else "application/json")
            self.end_headers()
            self.wfile.write((f"data: {body}\n\ndata: [DONE]\n\n" if streams else body).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/v1"
        server.shutdown()


def test_episodes_have_the_task_sets_tools_and_weighted_rewards(here):
    def policy(context):
        number = int(re.search(r"Locker (\d+)\?", context)[1])
        if number in (3, 4):
            return answer({3: "empty", 4: "boom"}[number])
        seen = re.findall(r"coin\d+", context)
        return answer(seen[0] * (number == 2) + "!") if seen else call("door_open", {"number": number})

    config = config_of(here, train="verifiers(start=1, stop=5)")
    responses, contexts = play(config, here, policy)
    assert [response.score for response in responses] == [-0.5, 1.5, -0.25, None]
    assert "boom" in responses[3].failure and results_of(responses[1]) == ["coin4"]
    assert all("Open a locker." in context and "Look." in context and "bash" not in context for context in contexts)
    assert not (here / ".local").exists()  # where verifiers would install uv


def test_a_run_trains_and_evaluates_on_a_task_set(here, tmp_path):
    config = write_config(
        tmp_path,
        calling_model(tmp_path / "model", [call("door_open", {"number": n}) for n in (3, 4)]),
        1,
        recipe="grpo",
        data={"train": "verifiers(stop=2)", "eval": "verifiers(start=2, stop=3)", "chat_template": True},
        schedule={"prompts_per_step": 1, "samples_per_prompt": 4},
        run={"steps": 1, "seed": 1, "export": False},
        rollout={"max_response_tokens": 400, "engines": 1},
        eval={"samples_per_prompt": 1},
        environment={"python": str(PYTHON), "verifiers": {"taskset": "lockers"}, "workers": 1},
    )
    train(config, run := tmp_path / "run", "data.max_prompt_tokens=1000", folder=here)
    assert gone(run, 60)
    metrics = {name: value for row in rows_of(run / "metrics.jsonl") for name, value in row.items()}
    assert metrics["reward/error"] == 0 and metrics["episode/tool_calls"] > 0 and metrics["optim/grad_norm"] > 0
    assert metrics["reward/mean"] == -0.25 * metrics["response/turns"] and metrics["eval/score"] <= -0.25


def test_the_policy_gets_the_score_of_its_own_agent(here):
    with served(lambda _: {"content": "3"}) as url:
        left = {"model": "m", "client": {"type": "eval", "base_url": url, "api_key_var": "NO_KEY"}}
        config = config_of(here, "auction", "verifiers", agent="right", env={"left": left})
        (response,), contexts = play(config, here, lambda _: answer("10"))
    assert response.score == 7 and len(contexts) == 1


def test_the_key_of_verifiers_cloud_goes_to_no_other_url_unless_it_is_named(here):
    program = """
from megarl.environments.verifiers.loading import load
for client in ({}, {"base_url": "http://127.0.0.1"}, {"base_url": "http://127.0.0.1", "api_key_var": "PRIME_API_KEY"}):
    env = {"left": {"model": "m", "client": {"type": "eval", **client}}}
    settings = {"taskset": "auction", "env": env, "allow_code_execution": False, "host_variables": []}
    print(load(settings).config.left.client.api_key_var)
"""
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    printed = subprocess.check_output([PYTHON, "-c", program], cwd=here, env=variables, text=True)
    assert printed.split() == ["PRIME_API_KEY", "MEGARL_UNSET_KEY", "PRIME_API_KEY"]


def test_a_task_has_its_own_task_set_and_held_out_tasks(here):
    values = config_in(here, {}).model_dump(include={"model", "schedule"})
    task = {
        "environment": {"python": str(PYTHON), "verifiers": {"taskset": "lockers"}},
        "data": {"train": "verifiers", "train_limit": 2, "eval": "verifiers(stop=1, first=70)"},
    }
    config = parse_config(values | {"data": {"chat_template": True}, "tasks": {"doors": task}})
    problems = load_tasks(config, "train")
    assert [problem.text for problem in problems["train"]] == ["Locker 0?", "Locker 1?"]
    assert [(problem.text, problem.task) for problem in problems["eval"]] == [("Locker 70?", "doors")]
    check_services(config, "train", problems)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"env": {"agent": {"harness": {"id": "bash"}}}}, "the harness bash executes the model's output"),
        ({"taskset": "absent"}, "taskset 'absent' not found"),
        ({"train": "verifiers"}, "lockers is an unbounded task set"),
        ({"train": "verifiers(stop=1, frist=2)"}, "frist"),
        ({"train": "verifiers(start=2, stop=1)"}, "0 <= start < stop"),
        ({"train": "arithmetic"}, "plays only its own tasks"),
        ({"data": {"family": "gemma3"}}, "chat template drops tools"),
        ({"taskset": "auction", "agent": "left"}, "give right a served model"),
    ],
)
def test_what_is_unsafe_or_cannot_work_is_refused_before_the_run(here, settings, words):
    with pytest.raises(UserError) as refused:
        config = config_of(here, **settings)
        check_services(config, "train", load_tasks(config, "train"))
    assert words in str(refused.value) and "\n" not in str(refused.value)


def test_the_user_may_accept_a_harness_that_executes_commands(here):
    config = config_of(here, env={"agent": {"harness": {"id": "bash"}}}, allow_code_execution=True)
    assert len(load_tasks(config, "train")["train"]) == 4


def test_an_interpreter_without_verifiers_is_named(here):
    config = config_in(here, {"verifiers": {"taskset": "lockers"}}, train="verifiers")
    with pytest.raises(UserError, match="can't import verifiers.v1 .* vf/bin/pip install -r .*locks/verifiers.lock$"):
        load_tasks(config, "train")


def test_a_dependency_that_breaks_the_import_is_named_with_the_command_that_installs_the_lock(here, tmp_path):
    (tmp_path / "renderers.py").write_text("")
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nPYTHONPATH={tmp_path} exec {PYTHON} "$@"\n')
    python.chmod(0o755)
    config = config_in(here, {"python": str(python), "verifiers": {"taskset": "lockers"}}, train="verifiers")
    with pytest.raises(UserError, match=r"\(.*renderers.*; set environment.python=vf/bin/python, after: ") as refused:
        load_tasks(config, "train")
    assert Path(str(refused.value).split()[-1]).is_file()
