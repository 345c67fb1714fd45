"""An episode releases what it has acquired, however it ends; and whose fault its failure is. Real workers."""

import asyncio
import os
import signal
import socket
from pathlib import Path

import pytest
from scripted_episodes import answer, call, config_in, in_turns, play, playing, results_of
from waiting import wait_until

from megarl.loop.preflight.environment import check_episodes
from megarl.rollout.multi_turn import processes
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError

pytestmark = pytest.mark.processes

KIT = '''
import anyio, asyncio, decimal, os, socket, sqlite3, threading, time
from megarl.environments import current_episode

SHARED, ASYNC_SHARED = threading.Lock(), asyncio.Lock()
RUNAWAY = "with recursive n(i) as (select 1 union all select i + 1 from n) select count(*) from n"

def note(*words):
    with open("events", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

class Base:
    def reset(self, question, **row):
        assert not hasattr(self, "task"), "a closed instance is reused"
        self.task, self.directory = question, current_episode().directory
        self.db = sqlite3.connect(self.directory / "db")
        self.db.execute("create table users(age)")
        note("opened", os.getpid(), self.directory)
        decimal.getcontext().prec = 7
        assert question != "reset fails"

    def act(self) -> str:
        """Act."""
        current_episode().log_metric("acts", 1)
        if self.task == "runaway":
            self.db.execute(RUNAWAY).fetchall()
        if self.task == "drop":
            self.db.execute("drop table users")
        if self.task.startswith("service"):
            socket.create_connection(("127.0.0.1", int(self.task.split()[1]))).makefile().read()
        if self.task in ("holder", "waiter"):
            time.sleep(0.3 * (self.task == "waiter"))
            with SHARED:
                time.sleep(1000 * (self.task == "holder"))
        while self.task == "spin" and hasattr(self, "db"):
            pass
        while self.task == "honest" and time.thread_time() < 0.5:
            pass
        return "x" * 5000 if self.task == "overflow" else "done"

    def get_reward(self):
        assert decimal.getcontext().prec == 7, "a context variable of the thread is lost"
        if self.task == "outage":
            raise ConnectionRefusedError
        return 1 + len(self.db.execute("select * from users").fetchall())

    def _release(self):
        self.db.interrupt()
        self.db.close()  # raises in any other thread
        note("closed", os.getpid(), self.directory, self.directory.is_dir())

class Closing(Base):
    def close(self):
        if self.task == "spin":
            del self.db
        else:
            self._release()

class Managed(Base):
    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        self._release()
        return True  # which must not hide the error

class AsyncManaged(Base):
    def reset(self, question, **row):
        super().reset(question)
        self.db = sqlite3.connect(self.directory / "db", check_same_thread=False)

    async def __aenter__(self):
        self._group = await anyio.create_task_group().__aenter__()  # which must be left in the same task

    async def __aexit__(self, *error):
        await self._group.__aexit__(None, None, None)
        self.db.interrupt()
        note("closed", os.getpid(), self.directory, self.directory.is_dir())

class Documented(Base):
    def close(self):
        """Close the ticket."""
        note("closed")

class Leaking(Base):
    def close(self):
        raise RuntimeError("no such container")

async def agent(episode):
    await episode.generate()
    if episode.problem == "blocks":
        time.sleep(1000)
    if episode.problem.startswith("service"):
        socket.create_connection(("127.0.0.1", int(episode.problem.split()[1]))).makefile().read()
    if episode.problem.startswith("awaits"):
        await (await asyncio.open_connection("127.0.0.1", int(episode.problem.split()[1])))[0].read()
    if episode.problem == "command":
        await (await asyncio.create_subprocess_exec("sleep", "1000", stdout=-1)).communicate()
    await asyncio.sleep(0.3 * (episode.problem == "waiter"))
    async with ASYNC_SHARED:
        await asyncio.sleep(1000)

async def busy(episode):
    await asyncio.sleep(0)
    time.sleep(0.15)
    await asyncio.sleep(0)
    await episode.generate()
    return 1

def broken():
    """Fail."""
    return operator.add(1, 2)

def long():
    """Say much."""
    return "a" * 50 + "z"
'''


@pytest.fixture(autouse=True)
def kit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "kit.py").write_text(KIT)


@pytest.fixture
def silent_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def acting(context):
    return call("act", {}) if "again" in context or context.count("<|start|>assistant") == 1 else answer("so")


def played(environment, *questions, policy=acting):
    config = config_in(Path.cwd(), environment, [{"question": text} for text in questions], tokens=1000)
    return dict(zip(questions, play(config, Path.cwd(), policy)[0], strict=True))


def outcome(response):
    return response.episode.get("ending"), "masked" if response.failure else response.score


def events(kind):
    lines = Path("events").read_text().splitlines() if Path("events").exists() else []
    return [words[1:] for words in map(str.split, lines) if words[0] == kind]


def assert_all_released(count):
    opened = events("opened")
    assert len(opened) == count and sorted(events("closed")) == sorted([*words, "True"] for words in opened)
    assert not any(Path(directory).parent.exists() for _, directory in opened)


@pytest.mark.parametrize(
    "name", ["Closing", *(pytest.param(name, marks=pytest.mark.full) for name in ("Managed", "AsyncManaged"))]
)
def test_every_ending_releases_the_instance_and_only_the_policys_failures_are_scored(name):
    expected = {
        "fine": (None, 1),
        "again": ("round_limit", 1),
        "overflow": (None, 1),
        "drop": ("error", -1),
        "runaway": ("timeout", -2),
        "outage": ("outage", "masked"),
        "reset fails": ("error", "masked"),
    }
    scores = {"error_score": -1, "timeout_score": -2}
    responses = played({"factory": f"kit:{name}", "seconds": 1, "max_tool_rounds": 2} | scores, *expected)
    assert {question: outcome(response) for question, response in responses.items()} == expected
    assert responses["runaway"].episode["reason"] == "the environment was silent for 1 s (in the tool act)"
    assert responses["drop"].episode["reason"] == "OperationalError: no such table: users (in get_reward)"
    assert responses["runaway"].episode["metrics"] == {"acts": 1}
    assert [tool["function"]["name"] for tool in responses["fine"].episode["tools"]] == ["act"]
    (unread,) = responses["overflow"].episode["unread"]
    assert responses["overflow"].truncated and "[1000 characters left out]" in unread["content"]
    assert_all_released(len(expected))


def test_a_cancelled_rollout_and_a_stop_release_their_instances_even_after_sigterm():
    config = config_in(Path.cwd(), {"factory": "kit:Closing"}, [{"question": "runaway"}] * 2)

    async def main():
        with playing(config, Path.cwd(), acting) as start:
            for opened in (2, 4):
                rollout = asyncio.create_task(start())
                await asyncio.to_thread(wait_until, lambda: len(events("opened")) == opened)  # noqa: B023
                os.kill(int(events("opened")[0][0]), signal.SIGTERM)
                await asyncio.sleep(0.2)
                rollout.cancel()
                await asyncio.wait([rollout])
                await asyncio.to_thread(wait_until, lambda: len(events("closed")) == 2)

    asyncio.run(main())
    assert_all_released(4)


def test_a_killed_workers_directories_are_removed_and_its_death_is_counted():
    config = config_in(Path.cwd(), {"factory": "kit:Closing"}, [{"question": "fine"}] * 3)
    killed = []

    def policy(context):
        if not killed:
            killed.append(events("opened")[0])
            os.kill(int(killed[0][0]), signal.SIGKILL)
        return acting(context)

    async def main():
        with playing(config, Path.cwd(), policy) as start:
            assert [response.score for response in await start()] == [1, 1, 1]
            assert start.episodes.worker_deaths == 1 and not Path(killed[0][1]).parent.exists()

    asyncio.run(main())


@pytest.mark.full
def test_a_timeout_that_a_service_or_another_episode_has_caused_stays_masked(silent_port):
    service = f"service {silent_port}"
    responses = played({"factory": "kit:Closing", "seconds": 1, "timeout_score": 0}, "holder", "waiter", service)
    assert [outcome(response)[1] for response in responses.values()] == [0, "masked", "masked"]
    assert "waiting for another episode" in responses["waiter"].failure
    assert "waiting for the network" in responses[service].failure and "unset_key" not in responses[service].episode


@pytest.mark.full
def test_a_call_that_is_slow_because_others_hold_the_gil_gets_its_time():
    config = config_in(
        Path.cwd(),
        {"factory": "kit:Closing", "seconds": 1, "timeout_score": 0},
        [{"question": text} for text in ("spin", "spin", "spin", "honest")],
    )
    assert [*map(outcome, play(config, Path.cwd(), acting)[0])] == [("timeout", 0)] * 3 + [(None, 1)]


@pytest.mark.full
def test_an_agents_timeout_is_scored_unless_it_waits_for_the_network_or_a_lock(silent_port, monkeypatch):
    monkeypatch.setattr(processes, "STUCK_SECONDS", 1.0)
    environment = {"name": "kit:agent", "seconds": 1, "timeout_score": 0}
    for expected in (
        {"holder": 0, "waiter": "masked", "command": 0, f"awaits {silent_port}": "masked"},
        {"blocks": 0, f"service {silent_port}": "masked"},  # these end alone in a process that is stuck
    ):
        responses = played(environment, *expected, policy=lambda _: answer("so"))
        assert [*map(outcome, responses.values())] == [("timeout", score) for score in expected.values()]


def test_by_default_a_failure_is_marked_for_its_penalty_unless_it_is_an_outage_or_precedes_the_first_turn():
    responses = played({"factory": "kit:Closing", "seconds": 1}, "runaway", "drop", "outage", "reset fails")
    assert all(response.failure for response in responses.values())
    assert [response.episode.get("caused_failure") for response in responses.values()] == [True, True, None, None]


def test_without_a_score_a_failure_is_masked_and_names_the_key_that_would_score_it():
    environment = {"factory": "kit:Closing", "seconds": 1, "error_score": None, "timeout_score": None}
    responses = played(environment, "runaway", "drop", "outage")
    assert all(response.failure and "caused_failure" not in response.episode for response in responses.values())
    keys = [response.episode.get("unset_key") for response in responses.values()]
    assert keys == ["environment.timeout_score", "environment.error_score", None]


@pytest.mark.full
def test_a_worker_whose_episodes_take_turns_at_blocking_is_not_killed(monkeypatch, capsys):
    monkeypatch.setattr(processes, "STUCK_SECONDS", 1.0)
    responses = played({"name": "kit:busy", "seconds": 1}, *map(str, range(32)), policy=lambda _: answer("so"))
    assert {response.score for response in responses.values()} == {1} and "stuck" not in capsys.readouterr().out


@pytest.mark.full
def test_a_documented_close_stays_a_tool_and_the_start_says_so():
    environment = {"factory": "kit:Documented"}
    (response,) = played(environment, "fine").values()
    assert [tool["function"]["name"] for tool in response.episode["tools"]] == ["act", "close"] and not events("closed")
    (finding,) = findings_of(lambda: check_episodes(config_in(Path.cwd(), environment), {}))
    assert "close has a docstring, so it is a tool" in finding.message


@pytest.mark.full
def test_a_failed_clean_up_keeps_the_score_and_raises_one_alarm(capsys):
    assert [*map(outcome, played({"factory": "kit:Leaking"}, "a", "b").values())] == [(None, 1)] * 2
    assert capsys.readouterr().out.count("alarm: the environment's close raises RuntimeError: no such container") == 1


def test_a_tool_that_always_fails_is_quoted_and_long_results_are_cut(capsys):
    environment = {"tools": ["kit:broken", "kit:long"], "max_result_characters": 10}
    policy = in_turns(call("broken", {}), call("long", {}), call("invented", {}), answer("so"))
    response, *_ = played(environment, *map(str, range(20)), policy=policy).values()
    assert results_of(response)[1] == "aaaaa\n[41 characters left out]\naaaaz"
    (alarm,) = capsys.readouterr().out.splitlines()
    assert "20 of the last 20 calls of the tool broken" in alarm and "NameError: name 'operator'" in alarm


@pytest.mark.parametrize("key", ["error_score", "timeout_score", "max_result_characters"])
def test_a_key_that_would_have_no_effect_is_refused(key):
    with pytest.raises(UserError, match=f"environment.{key} is for environment.name"):
        config_in(Path.cwd(), {key: 2})
