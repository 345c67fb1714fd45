"""Harbor's tasks in real Apptainer containers, played by verifiers' bash harness (`make containers`)."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import oracle
import psutil
import pytest
from container_sites import EXAMPLE, NEEDS, PYTHON, site_in
from page_blocks import blocks, check
from safetensors.torch import load_file, save_file
from scripted_episodes import ScriptedPool, answer, call, calling_model, config_in, in_turns, play, playing, results_of
from small_runs import processes_of, rows_of, start, write_config
from waiting import wait_until
from whole_runs import train

from megarl.commands import doctor
from megarl.data.checked import CheckedData
from megarl.data.tasks import load_tasks
from megarl.environments.messages import ReadRequest
from megarl.loop.preflight.data import check_services
from megarl.run.checked_run import CheckedRun
from megarl.types import UserError

pytestmark = [pytest.mark.processes, pytest.mark.full, NEEDS]
SOLVE = "; ".join(file.read_text().splitlines()[1] for file in sorted(EXAMPLE.glob("tasks/*/solution/solve.sh")))
HANGS = 'rm -f names.txt && python3 -c "import os; os.mkfifo(\\"names.txt\\")"'  # `sort` then waits for ever
TUTORIAL = Path(__file__).parents[2] / "docs/tutorials/terminal_agent.md"
ON_A_CPU = """run.steps=2 run.seed=1 run.export=true model.precision=fp32 learner.world_size=1 rollout.engines=1
    learner.tensor_model_parallel_size=1 learner.micro_batch_tokens=4096 data.max_prompt_tokens=2000 optim.eps=1e-4
    rollout.max_response_tokens=1000 schedule.samples_per_prompt=2 environment.reasoning_parser=null"""
AGENT_SECONDS = 40  # of which the harness's start takes some, on a busy machine


@pytest.fixture
def site(tmp_path):
    with site_in(tmp_path) as site:
        yield site


def solving_model(folder):
    """A tiny model whose turn is, with equal probability, empty or the command that solves every task."""
    weights = calling_model(folder, [call("bash", {"command": SOLVE})]) / "model.safetensors"
    tensors, end = load_file(weights), json.loads((folder / "config.json").read_text())["eos_token_id"]
    head, norm = tensors["lm_head.weight"], tensors["model.norm.weight"]
    tensors["model.embed_tokens.weight"][-1, 1], norm[1] = 100, norm[0]  # a feature of the call, the last token
    head[:, 1], head[end, 1] = 0, 20
    save_file(tensors, weights, {"format": "pt"})
    return folder


def run_config(site, environment, prompts, samples):
    return write_config(
        site.folder,
        solving_model(site.folder / "model"),
        1,
        run={"steps": 1, "seed": 1, "export": True},
        recipe="grpo",
        data={"train": "verifiers", "shuffle": False, "chat_template": True, "max_prompt_tokens": 2000},
        schedule={"prompts_per_step": prompts, "samples_per_prompt": samples},
        optim={"lr": 1e-3, "eps": 1e-4},
        rollout={"max_response_tokens": 1000, "engines": 1},
        environment=environment,
    )


def test_a_run_learns_from_solved_and_hanging_tasks_and_masks_a_missing_image(site):
    site.add_task("a_slow", "fix_sum", setup="sleep 8")
    site.add_task("b_solved")
    site.add_task("c_hangs", "sort_names", setup=HANGS, agent=AGENT_SECONDS)
    site.add_task("d_missing", image="missing.sif")
    config = run_config(site, site.environment(containers=3) | {"seconds": 6}, prompts=4, samples=3)
    printed = train(config, run := site.folder / "run", seconds=900).stdout
    site.assert_clean()

    outcomes = {}
    for sample in rows_of(next(run.glob("samples/*.jsonl"))):
        name = sample["prompt"].partition("Task ")[2].partition(".")[0]
        outcomes.setdefault(name, set()).add((sample["ending"], sample["status"]))
        if sample["ending"] == "answer":
            assert (sample["status"] == "correct") == ("grep -c" in sample["response"])
        if name == "b_solved" and sample["status"] == "wrong":
            assert "count.txt: No such file" in sample["extra"]["test_output"]
    assert ("answer", "correct") in outcomes["a_slow"] & outcomes["b_solved"]
    assert ("timeout", "wrong") in outcomes["c_hangs"] and outcomes["d_missing"] == {("setup_failure", "error")}
    (metrics,) = rows_of(run / "metrics.jsonl")
    assert metrics["ending/setup_failure"] == metrics["episode/masked"] == 1 / 4 and metrics["optim/grad_norm"] > 0
    assert "alarm: the set-up of task d_missing failed: there is no image missing.sif" in printed
    report = oracle.replay(run)
    assert not report.differences and not report.unchecked, report


def test_no_container_outlasts_sigterm_or_a_kill_and_a_resume(site):
    task = site.add_task("hangs", "sort_names", setup=f"test ! -e hang || ({HANGS})")
    (task / "environment/hang").touch()
    config, run = run_config(site, site.environment(containers=2), prompts=1, samples=2), site.folder / "run"

    def is_sorting():
        with suppress(psutil.Error):
            return any(process.name() == "sort" for process in site.processes())

    def stop(end, *arguments):
        with start(config, run, *arguments) as job:
            wait_until(lambda: is_sorting() or job.poll() is not None)
            assert job.poll() is None, job.stderr.read()
            end(job)

    def kill(*spared):
        """Kill the run's Python processes, as the kernel or a scheduler may. Apptainer's instances are daemons."""
        containers = site.processes()
        victims = [process for process in processes_of(run) if process not in containers]
        for ending in (signal.SIGSTOP, signal.SIGKILL):
            for process in victims:
                with suppress(psutil.Error):
                    if not any(name in " ".join(process.cmdline()) for name in spared):
                        process.send_signal(ending)

    stop(lambda job: (job.terminate(), job.communicate(timeout=240)))
    site.assert_clean()

    stop(lambda _: kill("leftovers.py"), "--resume")
    site.assert_clean()

    stop(lambda _: kill(), "--resume")
    assert is_sorting() and site.working_directories()
    (task / "environment/hang").unlink()
    train(config, run, "--resume", seconds=900)
    site.assert_clean()


def test_a_timeout_is_scored_by_the_tests_unless_it_is_not_the_policys(site, monkeypatch):
    site.add_task("a_solves_and_hangs", agent=AGENT_SECONDS)
    site.add_task("b_waits_for_engines", agent=AGENT_SECONDS)
    site.add_task("c_hanging_tests", tests="echo 1 > /logs/verifier/reward.txt; sleep 600", verifier=3)
    generate, reports = ScriptedPool.generate, []

    async def slowly(pool, requests, *arguments, **options):
        if "b_waits" in pool.tokenizer.decode(requests[0].prompt_ids):
            await asyncio.sleep(600)
        return await generate(pool, requests, *arguments, **options)

    def policy(context):
        return call("bash", {"command": f"{SOLVE}; sleep 600"}) if "a_solves" in context else answer("Done.")

    async def played():
        with playing(config, site.folder, policy) as episodes:
            await episodes.episodes._parser.convert(ReadRequest("chat", b"{}", True))  # its start is a wait too
            return await episodes()

    monkeypatch.setattr(ScriptedPool, "generate", slowly)
    monkeypatch.setattr("megarl.rollout.multi_turn.episodes.report_progress", lambda: reports.append(1))
    config = config_in(site.folder, site.environment(containers=3) | {"seconds": 8}, train="verifiers")
    hanging, waiting, tested = asyncio.run(played())
    assert (hanging.score, hanging.episode["ending"], hanging.failure) == (1, "timeout", None)
    assert waiting.score is None and "mostly waiting for the engines" in waiting.failure
    assert tested.score is None and "the stage scoring" in tested.failure
    assert tested.episode["caused_failure"] and "caused_failure" not in waiting.episode
    assert len(reports) > 5, "the watchdog would stop a run that waits for one long command"
    site.assert_clean()


def test_doctor_names_faulty_tasks_with_their_error(site):
    lacking = "if diff count.txt count.txt; then echo 1; else echo 0; fi > /logs/verifier/reward.txt"
    site.add_task("a_sound", tests="set -e; grep -x 2 count.txt; echo 1 > /logs/verifier/reward.txt")
    site.add_task("b_lacks_diff", tests=lacking)
    site.add_task("c_always_passes", tests="echo 1 > /logs/verifier/reward.txt")
    shutil.rmtree(site.add_task("d_lacks_diff_and_solution", tests=f"sh -c '{lacking}'") / "solution")
    config = config_in(site.folder, site.environment(), train="verifiers")
    checked = CheckedRun(config, CheckedData(load_tasks(config, "train"), {}))
    finding = doctor._validation(checked, None)["tasks"]
    counts, *listed = finding.message.splitlines()
    assert "2 of 3 reference solutions pass, an empty attempt passes 1, and the tests of 1 can't run" in counts
    assert [line.partition(": ")[2] for line in listed] == [
        "task b_lacks_diff: its solution fails: /tests/test.sh: line 1: diff: command not found",
        "task c_always_passes: a program that does nothing passes",
        "task d_lacks_diff_and_solution: sh: 1: diff: not found",
    ]
    assert 'schedule.skip_prompts=["verifiers:1", "verifiers:2", "verifiers:3"]' in finding.fix
    site.assert_clean()


def test_the_policy_continues_after_a_command_that_hangs_and_the_tests_output_is_kept(site):
    site.add_task("only", tests="echo checking; cat count.txt >&2; echo 1 > /logs/verifier/reward.txt")
    environment = site.environment({"harness": {"id": "bash", "tool_timeout": 3}})
    policy = in_turns(call("bash", {"command": "sleep 600"}), call("bash", {"command": SOLVE}), answer("Done."))
    (response,), _ = play(config_in(site.folder, environment, train="verifiers"), site.folder, policy)
    assert "timed out after 3 seconds" in results_of(response)[0]
    assert (response.score, response.episode["test_output"]) == (1, "checking\n2")
    site.assert_clean()


def test_a_container_has_only_the_variables_that_the_config_names(site, monkeypatch):
    for name in ("NAMED", "UNNAMED", "https_proxy", "APPTAINERENV_OF_THE_SITE"):
        monkeypatch.setenv(name, f"value-of-{name}")
    task = site.add_task("only") / "task.toml"
    task.write_text(task.read_text() + '[environment.env]\nA = "${NAMED}"\nB = "${UNNAMED:-its default}"\n')
    with pytest.raises(UserError, match=r"asks for the host's NAMED, .*host_variables=\[NAMED]"):
        load_tasks(config_in(site.folder, site.environment(), train="verifiers"), "train")
    command = "echo $A, $B; cat /proc/*/environ | tr '\\0' '\\n' | grep -o 'value-of-.*' | sort -u"
    policy = in_turns(call("bash", {"command": command}), answer("Done."))
    config = config_in(site.folder, site.environment(host_variables=["NAMED"]), train="verifiers")
    (response,), _ = play(config, site.folder, policy)
    assert "value-of-NAMED, its default" in (result := results_of(response)[0])
    assert {*re.findall(r"value-of-(\w+)", result)} == {"NAMED"}


COMPOSE = """#!/bin/sh
case "$*" in
*config*) echo '{"services": {"main": {}, "db": {"deploy": {"resources": {"limits": {"pids": 64}}}}}}';;
*--wait) eval "cp \\${$(($# - 3))} $HOME/overlay.json"; exit 1;;
esac
"""


def test_each_service_of_a_compose_task_gets_a_limit_on_processes(site, monkeypatch):
    (docker := site.python.with_name("docker")).write_text(COMPOSE)
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(docker.parent), prepend=":")
    (site.add_task("only") / "environment/docker-compose.yaml").write_text("services: {db: {image: db}}")
    environment = site.environment({"runtime": {"type": "docker"}})
    environment["verifiers"]["env"]["trust_compose"] = True
    play(config_in(site.folder, environment, train="verifiers"), site.folder, in_turns(answer("Done.")))
    services = json.loads((site.folder / "overlay.json").read_text())["services"]
    assert services["main"]["pids_limit"] == 4096 and services["main"]["ports"]
    assert services["db"] == {"pids_limit": 64, "deploy": {"resources": {"limits": {"pids": 64}}}}


def test_a_set_up_that_exceeds_its_limit_is_masked(site):
    site.add_task("slow", setup="sleep 600")
    for seconds, words in ((0.001, "terminal.sif didn't start within timeout.setup"), (10, "timeout.setup")):
        config = config_in(site.folder, site.environment({"timeout": {"setup": seconds}}), train="verifiers")
        (response,), _ = play(config, site.folder, answer)
        assert response.score is None and response.episode["ending"] == "setup_failure" and words in response.failure
    site.assert_clean()


def test_the_tests_score_an_episode_that_runs_out_of_tokens(site):
    site.add_task("a_long_output")
    site.add_task("b_long_turn")
    site.add_task("c_long_output_and_hanging_tests", tests="sleep 600", verifier=3)

    def policy(context):
        if "_long_output" in context:
            return call("bash", {"command": f"{SOLVE}; python3 -c 'print(*range(3000))'"})
        return answer("and so on " * 3000)

    (*scored, untested), _ = play(config_in(site.folder, site.environment(), train="verifiers"), site.folder, policy)
    assert [(response.score, response.truncated) for response in scored] == [(1, True), (0, True)]
    assert untested.score is None and "the stage scoring" in untested.failure


# Run in a container: the number of harnesses' keys that it can see, and the status of a request without a key.
LOOK_AROUND = r"""
python3 - <<'END'
import glob, http.client, json
words = [word for file in glob.glob("/proc/*/cmdline") for word in open(file).read().split("\0")]
keys, urls = ({word for word in words if word.startswith(name)} for name in ("--api-key=", "--base-url="))
(own_url,) = urls
server = http.client.HTTPConnection(own_url.split("/")[2])
server.request("POST", "/v1/chat/completions", "{}")
print(json.dumps([len(keys), server.getresponse().status]))
END
"""


def test_workers_share_the_limit_on_containers_and_episodes_do_not_share_their_endpoints(site):
    for name in "abc":
        site.add_task(name)
    environment = site.environment(containers=2) | {"workers": 3, "python": str(site.python)}
    config, counts = config_in(site.folder, environment, train="verifiers"), []
    policy = in_turns(call("bash", {"command": LOOK_AROUND}), answer("Done."))

    async def played():
        with playing(config, site.folder, policy) as episodes:
            playing_all = asyncio.create_task(episodes())
            while not playing_all.done():
                counts.append(len(site.working_directories()))
                await asyncio.sleep(0.05)
            return playing_all.result()

    responses = asyncio.run(played())
    assert max(counts) == 2
    assert [json.loads(results_of(response)[0]) for response in responses] == [[1, 401]] * 3
    site.assert_clean()


def test_the_tutorial_goes_from_the_doctors_advice_to_a_run(site, monkeypatch):
    if Path("/sys/fs/cgroup/cgroup.controllers").exists() and os.geteuid() != 0:
        pytest.skip("this machine may delegate cgroups to its users")
    shutil.copytree(EXAMPLE, "examples/terminal")
    template = solving_model(Path("models/qwen3-0.6b")) / "chat_template.jinja"
    template.write_text("{% if enable_thinking %}{% endif %}" + template.read_text())  # Qwen3's has this variable
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setenv("COLUMNS", "500")
    printed = ""
    for language, needs, text in blocks(TUTORIAL, "sh", "output"):
        if language == "output":
            for line in text.splitlines():
                assert " ".join(line.removesuffix("...").split()) in " ".join(printed.split()), printed
        elif needs == "needs a cluster":
            check(shlex.split(text.partition("launch/slurm.sbatch")[2].replace("\\\n", "")))
        elif text.startswith("megarl train"):
            _, _, config, *overrides = text.split()
            printed = train(config, "runs/terminal", *overrides, seconds=900).stdout
        elif not needs:
            printed = subprocess.run(text, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout
    (metrics,) = rows_of(Path("runs/terminal/metrics.jsonl"))
    assert metrics["episode/masked"] == 0 and metrics["episode/tool_calls"] > 0 and metrics["reward/mean"] > 0
    site.assert_clean()


def test_the_tutorials_slurm_job_trains_asynchronously_with_a_tiny_model(site):
    shutil.copytree(EXAMPLE, "examples/terminal")
    (job,) = (text for _, needs, text in blocks(TUTORIAL, "sh") if needs == "needs a cluster")
    _, config, *overrides = shlex.split(job.partition("launch/slurm.sbatch")[2].replace("\\\n", ""))
    overrides += [f"model.path={solving_model(site.folder / 'model')}", f"environment.python={site.offline_python}"]
    train(config, run := site.folder / "run", *overrides, *ON_A_CPU.split(), f"run.dir={run}", seconds=900)
    site.assert_clean()
    steps = rows_of(run / "metrics.jsonl")
    assert [step["episode/masked"] for step in steps] == [0, 0] and max(step["reward/mean"] for step in steps) > 0
    report = oracle.replay(run)
    assert not report.differences and not report.unchecked, report


# Stands in for Docker: it lists what `run` has started, with a service of Compose and another user's container.
DOCKER = """#!/bin/sh
case $1 in
run) printf 'started %s\\nservice working_dir=%s/task\\nothers a=b\\n' "$3" "$TMPDIR/${3#*=}" >"$HOME/containers"
     echo "no such image" >&2; exit 125;;
ps) cat "$HOME/containers" 2>/dev/null || true;;
rm) for id in "$@"; do sed -i "/^$id /d" "$HOME/containers"; done;;
esac
"""


def test_only_the_workers_own_containers_are_removed_from_docker(site, monkeypatch):
    (docker := site.python.with_name("docker")).write_text(DOCKER)
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(docker.parent), prepend=":")
    site.add_task("only", image="missing")
    config = config_in(site.folder, site.environment({"runtime": {"type": "docker"}}), train="verifiers")
    with pytest.raises(UserError, match="no such image; check that docker can run missing"):
        check_services(config, "train", load_tasks(config, "train"))
    site.assert_clean()
    assert (site.folder / "containers").read_text() == "others a=b\n"


@pytest.mark.parametrize(
    ("interface", "network", "is_refused"), [("lo", {}, False), ("eth0", {}, True), ("eth0", {"allow": []}, False)]
)
def test_docker_is_refused_only_if_it_reaches_the_jobs_ports_and_gets_a_limit_on_processes(
    site, monkeypatch, interface, network, is_refused
):
    docker = site.python.with_name("docker")
    docker.write_text('#!/bin/sh\n[ $1 != run ] || { echo "$@" >$HOME/run; false; }')
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(docker.parent), prepend=":")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interface)
    site.add_task("only")
    environment = site.environment({"runtime": {"type": "docker", **network}}, allow_host_network=False)
    config = config_in(site.folder, environment, train="verifiers")
    with pytest.raises(UserError, match=r"env.agent.runtime.allow=\[]" if is_refused else "check that docker can run"):
        check_services(config, "train", load_tasks(config, "train"))
    assert is_refused or "--pids-limit 4096 --detach" in (site.folder / "run").read_text()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"allow_host_network": False}, "commands can reach this job's unauthenticated ports"),
        ({"agent": {"runtime": {"type": "subprocess"}}}, "these tasks need a container"),
        ({"agent": {"runtime": {"type": "podman"}}}, "podman is not on PATH"),
        ({}, "task only fails: there is no image missing.sif"),
    ],
)
def test_what_cannot_work_is_refused_before_the_run(site, monkeypatch, changes, words):
    site.add_task("only", image="missing.sif")
    environment = site.environment(**changes)
    if "podman" in words:
        environment["python"] = str(PYTHON)
        monkeypatch.setenv("PATH", str(site.folder))
    with pytest.raises(UserError) as refused:
        config = config_in(site.folder, environment, train="verifiers")
        check_services(config, "train", load_tasks(config, "train"))
    assert words in str(refused.value) and "\n" not in str(refused.value)
