"""A run outlives its machine: real runs whose mirror is on a real S3 server."""

import filecmp
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest
from s3_server import BUCKET, SECRET, WEED, S3Server
from small_runs import gone, metrics_of, processes_of, rows_of, start, write_config
from whole_runs import megarl, train

from megarl.run.mirror.bucket import Bucket
from megarl.runtime.threads import in_thread

pytestmark = pytest.mark.processes
STEPS, KILLS = 30, 10


def on_s3(test):
    return pytest.mark.full(pytest.mark.needs(str(WEED))(test))


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        server = S3Server(tmp_path_factory.mktemp("s3"))
        for name, value in server.variables.items():
            patch.setenv(name, value)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture(scope="module")
def config(qwen2, tmp_path_factory):
    run = {"steps": STEPS, "checkpoint_every": 1, "export_every": 10}
    rollout = {"engines": 1, "max_response_tokens": 24}
    return write_config(tmp_path_factory.mktemp("config"), qwen2, 0, run=run, rollout=rollout, recipe="reinforce")


@pytest.fixture(scope="module")
def undisturbed(config):
    train(config, config.parent / "undisturbed")
    return config.parent / "undisturbed"


def latest_in(s3, name):
    with suppress(FileNotFoundError):
        return int(s3.fs.cat_file(f"{BUCKET}/{name}/checkpoints/LATEST").strip().removeprefix(b"step_"))
    return 0


def log_of(run):
    return (run / "logs/megarl.log").read_text() if (run / "logs/megarl.log").exists() else ""


def until(condition, process):
    deadline = time.monotonic() + 120
    while not condition() and process.poll() != 0:
        assert not process.poll() and time.monotonic() < deadline, process.kill() or process.stderr.read()
        time.sleep(0.005)


def assert_has_arrived(s3, name, run, undisturbed):
    for file in ("hf/model.safetensors", "exports/step_000010/hf/model.safetensors", "samples/step_000003.jsonl"):
        assert s3.fs.cat_file(f"{BUCKET}/{name}/{file}") == (undisturbed / file).read_bytes(), file
    assert metrics_of(run) == metrics_of(undisturbed) and latest_in(s3, name) == STEPS
    checkpoints = {path.split("/")[3] for path in s3.fs.find(f"{BUCKET}/{name}/checkpoints")}
    assert checkpoints == {path.name for path in (undisturbed / "checkpoints").iterdir()}


def test_sft_is_extended_on_a_new_machine_and_keeps_its_first_model(qwen2, tmp_path):
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"question": "{n}+1=", "answer": "{n + 1}"}}\n' for n in range(24)))
    config = write_config(tmp_path, qwen2, 2, data={"train": str(tmp_path / "rows.jsonl"), "max_prompt_tokens": 16})
    run, bucket = tmp_path / "run", tmp_path / "bucket"
    arguments = f"run.mirror=file://{bucket}", "run.export=true", "--resume"
    train(config, run, *arguments, command="sft")
    first = (run / "hf/model.safetensors").read_bytes()
    shutil.rmtree(run)
    assert "resuming from" in train(config, run, *arguments, "run.steps=3", command="sft").stdout
    assert (bucket / "exports/step_000002/hf/model.safetensors").read_bytes() == first
    assert (bucket / "hf/model.safetensors").read_bytes() == (run / "hf/model.safetensors").read_bytes() != first


@pytest.mark.full
def test_the_ranks_of_another_launcher_wait_for_rank_0s_download(qwen2, tmp_path):
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"question": "{n}+1=", "answer": "{n + 1}"}}\n' for n in range(24)))
    config = write_config(tmp_path, qwen2, 2, data={"train": str(tmp_path / "rows.jsonl"), "max_prompt_tokens": 16})
    run, arguments = tmp_path / "run", [f"run.mirror=file://{tmp_path}/bucket", "--resume"]
    train(config, run, *arguments, "run.seed=5", command="sft")
    shutil.rmtree(run)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--local-addr=127.0.0.1"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    command = [*torchrun, "-m", "megarl", "sft", str(config), f"run.dir={run}", "run.steps=3", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)  # all ranks need the recorded seed
    assert done.returncode == 0 and "resuming from" in done.stdout, done.stderr[-3000:]
    assert (tmp_path / "bucket/checkpoints/LATEST").read_text() == "step_000003\n"


@pytest.mark.full
def test_a_study_writes_its_report_again_on_a_new_machine(qwen2, tmp_path):
    folder, rollout = tmp_path / "study", {"engines": 1, "max_response_tokens": 24}
    study = {"dir": str(folder), "recipes": ["reinforce"], "seeds": [1]}
    config = write_config(tmp_path, qwen2, 2, study=study, rollout=rollout)
    config.write_text(re.sub(r"(?m)^recipe: .*\n", "", config.read_text()))
    command = [sys.executable, "-m", "megarl", "study", str(config), f"run.mirror=file://{tmp_path}/bucket"]
    metrics = []
    for _ in range(2):
        shutil.rmtree(folder, ignore_errors=True)
        done = subprocess.run(command, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0 and (folder / "report.md").is_file(), done.stderr[-3000:]
        metrics.append((folder / "reinforce/seed_1/metrics.jsonl").read_text())
    assert metrics[0] == metrics[1]  # with their times, so nothing was trained again


@on_s3
def test_a_large_file_arrives_whole(s3, tmp_path):
    """With -s, this prints how long the upload keeps the main thread from running."""
    (tmp_path / "shard").write_bytes(os.urandom(1 << 29))
    bucket, began, pauses = Bucket(f"s3://{BUCKET}/large"), time.monotonic(), []
    sending = in_thread(lambda: bucket.put("shard", tmp_path / "shard"))
    while not sending.done():
        before = time.monotonic()
        time.sleep(0.001)
        pauses.append(time.monotonic() - before)
    sending.result()
    print(
        f"{time.monotonic() - began:.1f} s; pauses: median {statistics.median(pauses):.4f}, longest {max(pauses):.3f}"
    )
    bucket.get("shard", tmp_path / "copy")
    assert filecmp.cmp(tmp_path / "shard", tmp_path / "copy", shallow=False)
    bucket.remove("shard")


@on_s3
def test_a_run_that_loses_its_machine_ten_times_ends_with_an_undisturbed_runs_weights(
    s3, config, undisturbed, tmp_path
):
    run, url, chosen, mid_upload = tmp_path / "run", f"run.mirror=s3://{BUCKET}/kills", random.Random(0), 0

    step_seconds = statistics.median(row["time/step"] for row in rows_of(undisturbed / "metrics.jsonl")[1:])

    def is_uploading():
        steps = re.findall(r"step_(\d+)/", " ".join(s3.fs.find(f"{BUCKET}/kills/checkpoints")))
        return max(map(int, steps), default=0) > latest_in(s3, "kills")

    for kill in range(KILLS):
        process, before = start(config, run, url, "--resume"), latest_in(s3, "kills")
        if kill % 5 == 4:  # as it fetches and checks
            until((run / "mirror.json").exists, process)
        else:
            until(lambda before=before: latest_in(s3, "kills") > before, process)
            time.sleep(chosen.uniform(0, step_seconds))
        if kill % 5 in (1, 3):
            until(is_uploading, process)
        while victims := processes_of(run):
            for victim in victims:
                with suppress(psutil.NoSuchProcess):
                    victim.kill()
        process.communicate()
        assert gone(run, 60)
        mid_upload += is_uploading()
        print(f"kill {kill + 1}: the mirror has step {latest_in(s3, 'kills')}, a later one in part: {is_uploading()}")
        shutil.rmtree(run)
    assert mid_upload and latest_in(s3, "kills")
    assert "resuming from" in train(config, run, url, "--resume").stdout
    assert_has_arrived(s3, "kills", run, undisturbed)
    assert not any(SECRET.encode() in s3.fs.cat_file(path) for path in s3.fs.find(f"{BUCKET}/kills"))


@on_s3
def test_a_run_stopped_by_sigterm_uploads_its_last_step_and_a_damaged_object_costs_one_checkpoint(
    s3, config, undisturbed, tmp_path
):
    run, url = tmp_path / "run", f"run.mirror=s3://{BUCKET}/damaged"
    process = start(config, run, url, "learner.world_size=1")
    until(lambda: latest_in(s3, "damaged") >= 2, process)
    process.send_signal(signal.SIGTERM)
    assert process.wait(120) == 130
    stopped = int(rows_of(run / "metrics.jsonl")[-1]["step"])
    assert latest_in(s3, "damaged") == stopped
    shutil.rmtree(run)
    shard = f"{BUCKET}/damaged/checkpoints/step_{stopped:06d}/__0_0.distcp"
    content = bytearray(s3.fs.cat_file(shard))
    content[len(content) // 2] ^= 1
    s3.fs.pipe_file(shard, bytes(content))
    done = train(config, run, url, "--resume")
    assert "is damaged (__0_0.distcp fails its checksum)" in done.stderr
    assert f"resuming from {run}/checkpoints/step_{stopped - 1:06d}" in done.stdout
    assert_has_arrived(s3, "damaged", run, undisturbed)


@on_s3
def test_sigterm_does_not_wait_for_a_silent_server(s3, config, tmp_path):
    run = tmp_path / "run"
    process = start(config, run, f"run.mirror=s3://{BUCKET}/silent", "learner.world_size=1", "run.steps=10000")
    until(lambda: latest_in(s3, "silent"), process)
    s3.process.send_signal(signal.SIGSTOP)
    try:
        process.send_signal(signal.SIGTERM)
        assert process.wait(120) == 130 and gone(run, 30)  # the client's own retries take several minutes
    finally:
        s3.process.send_signal(signal.SIGCONT)
        process.kill()
    assert re.search("is incomplete .*which is saved", log_of(run), re.DOTALL)


@on_s3
def test_an_object_beyond_the_limit_of_a_copy_is_copied_in_parts(s3, monkeypatch):
    monkeypatch.setattr("megarl.run.mirror.bucket.COPY_BYTES", 1 << 20)
    monkeypatch.setattr("megarl.run.mirror.bucket.PART_BYTES", 5 << 20)
    bucket, content = Bucket(f"s3://{BUCKET}/parts"), os.urandom(12 << 20)
    bucket.write("shard", content)
    bucket.copy("shard", "history/shard", len(content))
    assert bucket.read("history/shard") == content


@on_s3
@pytest.mark.parametrize("arguments", [[], ["--resume"]])
def test_wrong_credentials_are_refused_before_the_start(arguments, s3, config, tmp_path):
    wrong = {"AWS_SECRET_ACCESS_KEY": "Wr0ngSecretOfThisTest"}
    done = megarl("train", config, tmp_path / "run", f"run.mirror=s3://{BUCKET}/x", *arguments, variables=wrong)
    assert done.returncode == 2 and "PermissionError" in done.stderr and "the credentials" in done.stderr, done.stderr
    assert "Wr0ngSecret" not in done.stderr and not (tmp_path / "run").exists()


@on_s3
def test_data_comes_from_the_bucket_and_the_advice_for_a_new_stage_works(s3, config, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    rows = "".join(json.dumps({"question": f"{n}+1=", "answer": f"{n + 1}"}) + "\n" for n in range(24))
    s3.fs.pipe_file(f"{BUCKET}/data/rows.jsonl", rows.encode())
    run = tmp_path / "run"
    arguments = [f"run.mirror=s3://{BUCKET}/first", f"data.train=s3://{BUCKET}/data/*.jsonl", "data.eval=null"]
    arguments += ["run.steps=2", "learner.world_size=2", "--resume"]
    train(config, run, *arguments, command="sft")
    shutil.rmtree(run)
    refused = megarl("sft", config, run, *arguments, "optim.lr=1e-4")
    advised = re.search(r"run.dir=(\S+-stage2) (.*)", refused.stderr)
    assert advised, refused.stderr
    train(config, advised[1], *arguments, "optim.lr=1e-4", *advised[2].split(), command="sft")
    assert (latest_in(s3, "first"), latest_in(s3, "first-stage2")) == (2, 4)


@on_s3
def test_training_continues_through_an_outage_and_ends_only_when_the_export_has_arrived(
    s3, config, undisturbed, tmp_path, monkeypatch
):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")  # so that the client gives up soon
    run = tmp_path / "run"
    process = start(config, run, f"run.mirror=s3://{BUCKET}/outage")
    until(lambda: latest_in(s3, "outage"), process)
    s3.stop()
    try:
        until(lambda: "waiting for the uploads" in log_of(run) and "can't be written" in log_of(run), process)
        assert (run / "hf/config.json").is_file() and "ended: finished" not in log_of(run)
    finally:
        s3.start()
    assert process.wait(180) == 0, process.stderr.read()
    assert re.search(r"alarm: run.mirror=.*works again.*is up to date", log_of(run), re.DOTALL)
    assert_has_arrived(s3, "outage", run, undisturbed)


@on_s3
def test_an_undisturbed_run_has_the_same_results_with_a_mirror(s3, config, undisturbed, tmp_path):
    """With -s, this prints the figures of docs/results/mirror.md."""
    train(config, tmp_path / "run", f"run.mirror=s3://{BUCKET}/timed")
    assert_has_arrived(s3, "timed", tmp_path / "run", undisturbed)
    for run in (undisturbed, tmp_path / "run"):
        steps = rows_of(run / "metrics.jsonl")[2:]
        print({name: statistics.median(row[name] for row in steps) for name in ("time/step", "time/checkpoint")})
    print(re.findall("after a wait of .*", log_of(run)), s3.fs.du(f"{BUCKET}/timed/checkpoints/step_{STEPS:06d}"))
