"""A key that an exception quotes reaches no file of the run, and neither its terminal nor its report."""

import base64
import contextlib
import json
import re
import subprocess
import sys
import zlib
from pathlib import Path

import pytest
from loopback import serving
from scripted_episodes import call, calling_model
from small_runs import write_config
from whole_runs import megarl

pytestmark = [pytest.mark.processes, pytest.mark.full]

KEY = "f3A9c0d17be24a6e8815Zq"  # made up; only its variable's name tells that it is a key
PLUGIN = '''
import os


def fail(part):
    if os.path.exists("run/metrics.jsonl"):  # not in the checks before the run
        try:
            raise ValueError(os.environ["GRADER_KEY"])
        except ValueError:  # the key is also in the chained error, and where the message is cut
            raise OSError(f"the {part} was refused for {os.environ['GRADER_KEY']} " + os.environ["GRADER_KEY"] * 40)


def reward(response, ground_truth):
    fail("reward")
    return 1.0


def look_up(word: str) -> str:
    """Look a word up.

    Args:
        word: The word.
    """
    fail("tool")
    return word


async def play(episode):
    await episode.generate()
    fail("environment")
    return 1.0


def callback(step, run):
    if step == 2 and not run.is_trial:
        fail("callback")
'''
PARTS = ("reward", "tool", "environment", "judge", "callback")


def judge(request):
    if Path("run/metrics.jsonl").exists() and zlib.crc32(request.body) % 2:
        return 400, {"error": {"message": f"the judge was refused for {KEY}"}}
    return 200, {"choices": [{"message": {"content": "Score: 1"}, "finish_reason": "stop"}]}


def content_of(file):
    """Return a file's bytes, with what a page has compressed."""
    content = file.read_bytes()
    for packed in re.findall(rb"[A-Za-z0-9+/=]{200,}", content) if file.suffix == ".html" else ():
        with contextlib.suppress(ValueError, zlib.error):
            content += zlib.decompress(base64.b64decode(packed), 47)
    return content


def test_a_key_in_an_error_of_any_part_is_in_no_file_of_the_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in {"GRADER_KEY": KEY, "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}.items():
        monkeypatch.setenv(name, value)
    Path("plugin.py").write_text(PLUGIN)
    for task in PARTS:
        rows = [{"question": f"Go {task} {number}.", "answer": "1"} for number in range(16)]
        Path(f"{task}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with serving(judge) as url:
        tasks = {
            "reward": {"reward": {"name": "plugin:reward", "grade_truncated": True}},
            "tool": {"environment": {"tools": ["plugin:look_up"], "workers": 1}},
            "environment": {"environment": {"name": "plugin:play", "workers": 1}},
            "judge": {"reward": {"name": "judge", "grade_truncated": True, "judge": {"url": url, "model": "m"}}},
        }
        config = write_config(
            tmp_path,
            calling_model(tmp_path / "model", [call("look_up", {"word": "owl"})]),
            2,
            run={"steps": 2, "callbacks": ["plugin:callback"], "wandb_project": "p"},
            recipe="grpo",
            data={"chat_template": True, "max_prompt_tokens": 2000},
            tasks={name: task | {"data": {"train": f"{name}.jsonl"}} for name, task in tasks.items()},
            schedule={"prompts_per_step": 12, "samples_per_prompt": 4},
            rollout={"max_response_tokens": 1500},
        )
        done = megarl("train", config, "run")
    assert done.returncode == 2 and "the callback was refused for ***" in done.stderr, done.stdout + done.stderr
    subprocess.run([sys.executable, "-m", "megarl", "report", "run"], check=True, capture_output=True)
    contents = {file: content_of(file) for file in Path("run").rglob("*") if file.is_file()}
    contents["terminal"] = (done.stdout + done.stderr).encode()
    assert [name for name, content in contents.items() if KEY[:6].encode() in content] == []
    for part in PARTS:  # the callback's error ends the run, and such a cause is in the log
        file = Path("run/logs/megarl.log" if part == "callback" else "run/report.html")
        assert f"the {part} was refused for ***".encode() in contents[file], part
    [uploaded] = [content for name, content in contents.items() if str(name).endswith(".wandb")]
    assert b"refused for" not in uploaded, "a tracker gets no error's text"
