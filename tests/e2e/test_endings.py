"""Every early ending saves the completed steps or is a documented exception, and the log ends with its cause."""

import json
import os
import pty
import random
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from small_runs import processes_of, write_config
from waiting import wait_until
from whole_runs import train

from megarl.data.generators import arithmetic

pytestmark = pytest.mark.processes
STEPS = 4
TORCHRUN = Path(__file__).parents[2] / "launch/torchrun.sh"
PAUSE = "rank 0 update 2 stop"  # a signal arrives during the second step's update
DEAD_ENGINE = "engine 0.1 generation 60," + ",".join(f"engine 0.{life} generation 1" for life in (2, 3, 4))
SETTINGS = {
    "rl": ("train", "rl.yaml"),
    "separate": ("train", "rl.yaml", "rollout.placement=disaggregated"),
    "episodes": ("train", "rl.yaml", "environment.name=plugin:play", "reward.name=environment"),
    "sft": ("sft", "sft.yaml"),
}


class Ending(NamedTuple):
    setting: str
    status: int
    saved: int | None  # the step; None: an exception that docs/cluster.md names
    cause: str  # in the log's last line
    signals: tuple[int, ...] = ()
    to_all: bool = False  # of the job's processes, as from a scheduler; else to the command
    fault: str = ""  # of endings_plugin.py
    failpoint: str = ""


def by_signals(setting):
    yield Ending(setting, 130, 2, "stopped by Ctrl-C", (signal.SIGINT,))
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
        yield Ending(setting, 130, 2, f"stopped by {number.name}", (number,), to_all=setting == "rl")
    yield Ending(setting, 130, None, "interrupted", (signal.SIGQUIT,))
    yield Ending(setting, 130, None, "interrupted", (signal.SIGINT, signal.SIGINT))
    yield Ending(setting, 1, None, "rank 1 was killed by SIGKILL", failpoint="rank 1 update 3")
    yield Ending(setting, 1, None, "rank 1 update 3 raise", failpoint="rank 1 update 3 raise")


ENDINGS = [
    *by_signals("rl"),
    *by_signals("sft"),
    Ending("rl", 1, 2, "every engine is dead", failpoint=DEAD_ENGINE),
    Ending("separate", 1, 2, "every engine is dead", failpoint=DEAD_ENGINE),
    *(Ending("rl", 1, 2, f"the {part} is broken", fault=part) for part in ("pause", "wake", "sleep")),
    Ending("separate", 1, 2, "the pause is broken", fault="pause"),
    *(Ending(setting, 1, 2, "WeightTransferError", fault="transfer") for setting in ("rl", "separate")),
    *(Ending("rl", 2, 2, f"the {part} is broken", fault=part) for part in ("hook", "filter", "advantage", "callback")),
    Ending("rl", 2, 2, "the reward worker is broken", fault="reward worker"),
    Ending("episodes", 2, 2, "the environment worker is broken", fault="environment worker"),
    Ending("rl", 2, 2, "the service is down", fault="service"),
    Ending("rl", 1, 3, "No such file or directory", fault="samples"),
    Ending("rl", 1, 2, "made no progress", fault="stall"),
    Ending("sft", 1, 2, "the data is broken", fault="data"),
]
QUICK = ("sft-stopped by SIGHUP",)


def case(ending):
    name = "-".join([ending.setting, ending.cause, *["to_all"] * ending.to_all, *["twice"] * len(ending.signals[1:])])
    return pytest.param(ending, id=name.replace(" ", "_"), marks=[] if name in QUICK else [pytest.mark.full])


def write_project(folder, model):
    shutil.copy(Path(__file__).with_name("endings_plugin.py"), folder / "plugin.py")
    functions = {"group_hook": "plugin:hook", "filter": "plugin:keep", "advantage": "plugin:advantage"}
    shared = {"learner": {"world_size": 2}, "rollout": {"max_response_tokens": 24}}
    rl = {
        "run": {"steps": STEPS, "callbacks": ["plugin:callback"]},
        "data": {"train": "arithmetic", "max_prompt_tokens": 16},
        "recipe": {"name": "reinforce", **functions},
        "reward": {"name": "plugin:reward"},
    }
    write_config(folder, model, STEPS, **shared, **rl).rename(folder / "rl.yaml")
    rng, problems = random.Random(0), arithmetic.problems(0, 30, "train")
    rows = [{"question": problem.question, "answer": arithmetic.demonstration(problem, rng)} for problem in problems]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = {"train": "rows.jsonl", "max_prompt_tokens": 16}
    sft = {"run": {"steps": STEPS}, "data": data, "rollout": {"max_response_tokens": 128}}
    write_config(folder, model, STEPS, **shared | sft).rename(folder / "sft.yaml")


@pytest.fixture(scope="module")
def undisturbed(qwen2, tmp_path_factory):
    """Return a function from a setting to the export of its undisturbed run."""
    write_project(folder := tmp_path_factory.mktemp("undisturbed"), qwen2)

    def export(setting):
        command, config, *overrides = SETTINGS[setting]
        if not (folder / setting).exists():
            train(config, setting, *overrides, command=command, folder=folder)
        return folder / setting / "hf"

    return export


def paused_rank(command, folder):
    """Wait for the rank that stops at PAUSE. It may be a fork server's child, so its working folder tells it."""
    paused = []

    def has_paused():
        assert command.poll() is None
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.status() == psutil.STATUS_STOPPED and process.cwd() == str(folder):
                    paused.append(process)
        return paused

    wait_until(has_paused)
    return paused[0]


def is_pending(process, number):
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in lines if line.startswith("ShdPnd"))


def with_default_signals():
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):  # tests in the background ignore them
        signal.signal(number, signal.SIG_DFL)


def send_signals(command, ending, folder):
    rank = paused_rank(command, folder)
    for process in processes_of(folder / "run") if ending.to_all else [command]:
        process.send_signal(ending.signals[0])
    wait_until(lambda: is_pending(rank, ending.signals[0]))
    if ending.signals[1:]:  # the rank stays paused, as in a long update, until the command kills it
        command.send_signal(ending.signals[1])
    else:
        rank.resume()


# SFT runs none of the user's code, so a program that is its own rank breaks the data.
BROKEN_DATA = """
from megarl import cli
from megarl.data.sft.demonstrations import Demonstrations

def at_step(self, step, read=Demonstrations.rows_of_step):
    if step == 2:
        raise OSError("the data is broken")
    return read(self, step)

Demonstrations.rows_of_step = at_step
cli.main()
"""


@pytest.mark.parametrize("ending", map(case, ENDINGS))
def test_an_ending_saves_and_logs_its_cause_and_a_resume_gives_the_undisturbed_weights(
    ending, qwen2, tmp_path, undisturbed
):
    write_project(tmp_path, qwen2)
    name, config, *overrides = SETTINGS[ending.setting]
    program = [sys.executable, "-P", "-m", "megarl"]
    if ending.fault == "data":
        (tmp_path / "rank.py").write_text(BROKEN_DATA)
        program = [
            sys.executable,
            "-m",
            "megarl.run.supervision.torchrun",
            "--nproc-per-node=2",
            "--local-addr=127.0.0.1",
            "rank.py",
        ]
    stall = ["run.stall_minutes=0.4", "rollout.stall_seconds=20"] if ending.fault == "stall" else []
    variables = {"FAULT": ending.fault, "MEGARL_FAILPOINT": PAUSE if ending.signals else ending.failpoint}
    command = subprocess.Popen(
        [*program, name, config, "run.dir=run", *overrides, *stall],
        cwd=tmp_path,
        env=os.environ | variables | {"MEGARL_TEST_RUN": str(tmp_path / "run")},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=with_default_signals,
    )
    try:
        if ending.signals:
            send_signals(command, ending, tmp_path)
        output = command.communicate(timeout=200)[0]
    finally:
        command.kill()
    log = (tmp_path / "run/logs/megarl.log").read_text()
    assert command.returncode == ending.status and ending.cause in log.splitlines()[-1], output + log[-1500:]
    saved = [folder.name for folder in (tmp_path / "run/checkpoints").glob("step_*")]
    assert saved == ([f"step_{ending.saved:06d}"] if ending.saved else []), output
    assert ("which is saved" in log or "the step is saved" in log) == bool(ending.saved)
    assert not ending.signals or "alarm" not in log
    if ending.saved:
        patience = ["run.stall_minutes=50", "rollout.stall_seconds=300"] if stall else []
        train(config, "run", *overrides, *patience, "--resume", command=name, folder=tmp_path)
        if ending.setting != "episodes":  # whose batches depend on timing
            weights = "model.safetensors"
            assert (tmp_path / "run/hf" / weights).read_bytes() == (undisturbed(ending.setting) / weights).read_bytes()


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "status", "last_line"),
    [
        ([sys.executable, "-P", "-m", "megarl"], 130, "ended: stopped by SIGHUP"),
        (["nohup", sys.executable, "-P", "-m", "megarl"], 0, "ended: finished"),
        ([TORCHRUN], 0, "ended: finished"),
    ],
    ids=["megarl", "nohup", "torchrun.sh"],
)
def test_a_closed_terminal_stops_only_a_plain_command(program, status, last_line, qwen2, tmp_path):
    write_project(tmp_path, qwen2)
    terminal, device = pty.openpty()

    def in_terminal():
        with_default_signals()
        os.login_tty(device)

    command = subprocess.Popen(
        [*program, "sft", "sft.yaml", "run.dir=run", "learner.world_size=1"],
        cwd=tmp_path,
        env=os.environ | {"MEGARL_FAILPOINT": PAUSE, "VIRTUAL_ENV": sys.prefix},
        preexec_fn=in_terminal,
        pass_fds=[device],
    )
    os.close(device)
    try:
        rank = paused_rank(command, tmp_path)
        os.close(terminal)
        if status:
            wait_until(lambda: is_pending(rank, signal.SIGHUP))
        rank.resume()
        assert command.wait(200) == status
    finally:
        command.kill()
    assert (tmp_path / "run/logs/megarl.log").read_text().splitlines()[-1].endswith(last_line)
    assert (tmp_path / "run/checkpoints/LATEST").read_text().strip() == f"step_{2 if status else STEPS:06d}"
