"""Whole runs whose judge, teacher and MCP server stand behind faulty proxies."""

import contextlib
import json
import socket
import subprocess
import sys
import zlib
from pathlib import Path

import mock_teacher
import pytest
from loopback import FaultyProxy, serving
from scripted_episodes import call, calling_model
from small_runs import metrics_of, rows_of, write_config
from waiting import wait_until
from whole_runs import megarl, train

from megarl.commands.report.status import read_status
from megarl.workers.services.waits import read_waits

pytestmark = pytest.mark.processes

KEY = "made-up-key-12345"
SERVER = '''
import sys
from mcp.server import MCPServer
from mcp.types import ToolAnnotations

server = MCPServer("notes")

@server.tool(annotations=ToolAnnotations(idempotent_hint=True))
def look_up(word: str) -> str:
    """Look a word up."""
    return word[::-1]

server.run("streamable-http", port=int(sys.argv[1]))
'''


def judge(request):
    assert request.path.endswith(f"?key={KEY}")
    score = zlib.crc32(str(request.json["messages"]).encode()) % 11 / 10
    return 200, {"choices": [{"message": {"content": f"Score: {score}"}, "finish_reason": "stop"}]}


def steps_of(run):
    return (run / "metrics.jsonl").read_text().count("\n") if (run / "metrics.jsonl").exists() else 0


def samples_of(run):
    return [row for file in sorted(run.glob("samples/step_*.jsonl")) for row in rows_of(file)]


def down_until_status_says(name, run):
    said = []

    def is_down():
        if not said and any(name in line and "502" in line for line in read_waits(run)):
            said.extend(read_status(run).waits_for)
        return not said

    return is_down


def assert_stopped(done, name, step):
    (line,) = [line for line in done.stderr.splitlines() if "warning" not in line and " changes from " not in line]
    assert done.returncode == 2 and name in line and f"stopped after step {step}, which is saved" in line, done.stderr
    assert KEY not in done.stdout + done.stderr


def test_a_run_stops_for_a_judge_that_stays_down_and_its_resume_waits_for_it(tmp_path, monkeypatch):
    monkeypatch.setenv("A_KEY", KEY)
    whole, run = tmp_path / "whole", tmp_path / "run"
    with serving(judge) as direct, serving(proxy := FaultyProxy(direct, 0)) as url:
        reward = {"name": "judge", "judge": {"url": url + "/v1?key=${A_KEY}", "model": "m"}}
        sections = {
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
            "rollout": {"max_response_tokens": 24},
            "learner": {"world_size": 2},
        }
        config = write_config(tmp_path, "built-in", 3, recipe="grpo", reward=reward, **sections)
        train(config, whole)
        proxy.is_down = lambda: steps_of(run) >= 1
        assert_stopped(megarl("train", config, run, "reward.judge.wait_minutes=0"), "reward.judge.url", 1)
        assert "doesn't answer" in read_status(run).ended and read_status(run).checkpoint.endswith("1")
        refused = megarl("train", config, tmp_path / "new")
        assert refused.returncode == 2 and "check the server" in refused.stderr
        proxy.is_down = down_until_status_says("reward.judge.url", run)
        resumed = train(config, run, "reward.judge.wait_minutes=30", "--resume")
        assert "waiting for reward.judge.url" in resumed.stdout
        assert "reward.judge.wait_minutes changes from 0.0 to 30.0" in resumed.stderr
    assert samples_of(run) == samples_of(whole) and metrics_of(run) == metrics_of(whole) and not read_waits(run)


@contextlib.contextmanager
def mcp_server():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", SERVER, str(port)], **quiet) as server:
        try:
            wait_until(listens)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


@pytest.mark.full
def test_faults_of_all_services_change_no_sample_or_reward(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("A_KEY", KEY)
    Path("rows.jsonl").write_text("".join(json.dumps({"question": f"Go {n}."}) + "\n" for n in range(16)))
    model = calling_model(tmp_path / "model", [call("look_up", {"word": word}) for word in ("owl", "elk")])
    whole, run = tmp_path / "whole", tmp_path / "run"
    with contextlib.ExitStack() as stack:
        servers = {"reward.judge": serving(judge), "teacher": mock_teacher.teacher(), "environment": mcp_server()}
        proxies = {key: FaultyProxy(stack.enter_context(server), key) for key, server in servers.items()}
        of_judge, of_teacher, of_tool = (stack.enter_context(serving(proxy)) for proxy in proxies.values())
        limits = {"timeout_seconds": 5.0, "retries": 8, "concurrency": 8}
        config = write_config(
            tmp_path,
            model,
            4,
            recipe={"name": "grpo", "kl_coef": 0.1},
            data={"train": "rows.jsonl", "answer_key": None, "chat_template": True, "max_prompt_tokens": 2000},
            schedule={"prompts_per_step": 4, "samples_per_prompt": 6},
            rollout={"max_response_tokens": 400},
            reward={
                "name": "judge",
                "grade_truncated": True,
                "judge": {"url": of_judge + "/v1?key=${A_KEY}", "model": "m", **limits},
            },
            teacher={"url": of_teacher + "/v1", "model": "model", **limits},
            environment={"mcp_servers": {"notes": {"url": of_tool + "/mcp"}}, "workers": 1, "seconds": 5.0},
        )
        train(config, whole)
        for proxy in proxies.values():
            proxy.share = 0.1
        patience = {"teacher.wait_minutes": 30, "environment.wait_minutes": 30}
        for step, key in enumerate(["teacher", "environment"], 1):
            proxies[key].is_down = lambda step=step: steps_of(run) >= step
            waits = [f"{name}={minutes}" for name, minutes in (patience | {f"{key}.wait_minutes": 0.3}).items()]
            assert_stopped(megarl("train", config, run, *waits, "--resume"), key, step)
            proxies[key].is_down = down_until_status_says(key, run)
        is_down = down_until_status_says("reward.judge", run)
        proxies["reward.judge"].is_down = lambda: steps_of(run) >= 3 and is_down()
        train(config, run, "environment.wait_minutes=30", "--resume")
    assert all(proxy.seen.keys() == {None, "down", *proxy.KINDS} for proxy in proxies.values())
    assert samples_of(run) == samples_of(whole) and "lwo" in str(samples_of(run))
    for found, expected in zip(metrics_of(run), metrics_of(whole), strict=True):
        assert found["reward/error"] == 0 and found["optim/grad_norm"] == pytest.approx(
            expected["optim/grad_norm"], 1e-4
        )
