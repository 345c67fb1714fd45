"""Inject seeded faults into an RL run with real engines, on two hosts and a spare of the test cluster. Needs root.

    PYTHONPATH=tests:tests/support python tests/launch/fault_benchmark.py FOLDER [--seed 0] [--faults 20]

Fails unless the run finishes by itself, with the prompts and weights of an undisturbed run, and the oracle accepts it.
Prints the times to detect each kind of fault and to resume, and writes them to FOLDER/faults.json.

With --bad-nodes N, the only faults are N nodes that fail from a weight sync on, until the spare has replaced them.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import time
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import oracle
import psutil
from cluster import Cluster
from safetensors.torch import load_file
from small_runs import rows_of
from waiting import wait_until

KINDS = ["killed rank", "cut link", "killed engine", "frozen rank", "slow writes", "killed rank", "30 s outage"]
LAST_KINDS = ["5 s storage error", "long storage error", "bad node"]  # once each, after those that the seed shuffles
RESTARTING = {"killed rank", "cut link", "frozen rank", "long storage error", "bad node"}
PHASES = ["rollout", "update", "weight_sync", "checkpoint"]
STEPS_BETWEEN, STALL_SECONDS = 3, 90
CONFIG = f"""
run: {{checkpoint_every: 2, stall_minutes: {STALL_SECONDS / 60}}}
model: {{path: built-in}}
data: {{train: arithmetic, max_prompt_tokens: 16}}
recipe: grpo
schedule: {{prompts_per_step: 4, samples_per_prompt: 4}}
optim: {{lr: 1.0e-4, eps: 1.0e-4}}
rollout: {{engines: 2, max_response_tokens: 24, max_sequences: 64, start_seconds: {STALL_SECONDS - 5}}}
"""


class Run:
    def __init__(self, cluster, name, steps):
        self.cluster, self.folder, self.began = cluster, cluster.shared / name, time.monotonic()
        self.variables = {"PYTHONPATH": Path(__file__).with_name("fault_hook"), "FAULTY_RUN": name}
        arguments = ["train", "config.yaml", f"run.dir={name}", f"run.steps={steps}"]
        self.nodes = [cluster.launch(host, *arguments, **self.variables) for host in cluster.hosts]

    def said(self, words):
        return self.nodes[0].log.read_text().count(words)

    def steps(self):
        return len((self.folder / "metrics.jsonl").read_text().splitlines()) if self.folder.exists() else 0

    def wait(self, condition):
        """Return the time at which it holds."""
        wait_until(lambda: condition() or self.nodes[0].poll() is not None, seconds=600)
        assert condition(), f"the run has ended; see {self.nodes[0].log}"
        return time.monotonic()

    def finish(self):
        wait_until(lambda: all(node.poll() is not None for node in self.nodes), seconds=900)
        assert [node.returncode for node in self.nodes] == [0, 0, 0], f"see {self.nodes[0].log}"

    def inject(self, kind, phase, after_step, rng):
        """Return the seconds until the fault was reported, and until the next step was complete."""
        cluster, sprung = self.cluster, self.cluster.folder / "sprung"
        (cluster.folder / "trap.new").write_text(f"{phase} {after_step}")
        (cluster.folder / "trap.new").rename(cluster.folder / "trap")
        self.wait(sprung.exists)
        second = next(host for host in (1, 2) if cluster.processes(host, RANK=1))
        host = rng.choice([0, second])
        ranks = cluster.processes(host, RANK=int(host > 0))
        engines = [one for one in cluster.processes(host) if "engine" in one.environ().get("MEGARL_PROCESS", "")]
        report = "megarl: restart" if kind in RESTARTING else "starting another" if kind == "killed engine" else None
        reports, restarts = report and self.said(report), self.said("megarl: restart")
        if kind == "slow writes":
            cluster.slow_writes.touch()
        if kind.endswith("storage error"):
            (cluster.folder / "storage_fails").touch()
        if kind == "bad node":  # it stays so until it is replaced
            (cluster.folder / f"bad_node{second}").touch()
        sprung.unlink()
        time.sleep(rng.uniform(0, 0.02))  # into the phase
        began = time.monotonic()
        if kind in ("cut link", "30 s outage"):
            cluster.cut(second)
        for process in {
            "killed rank": ranks,
            "frozen rank": ranks,
            "bad node": cluster.processes(second, RANK=1),
            "killed engine": engines,
        }.get(kind, []):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGSTOP if kind == "frozen rank" else signal.SIGKILL)
        detected = self.wait(lambda: self.said(report) > reports) - began if report else None
        time.sleep(0 if report else 5 if kind == "5 s storage error" else 30)
        steps = self.said("\nstep ")
        (cluster.folder / "storage_fails").unlink(missing_ok=True)
        cluster.slow_writes.unlink(missing_ok=True)
        if kind != "cut link":
            cluster.reconnect(second)
        resumed = self.wait(lambda: self.said("\nstep ") > steps) - began
        cluster.reconnect(second)  # it becomes the spare
        (cluster.folder / f"bad_node{second}").unlink(missing_ok=True)
        assert self.said("megarl: restart") == restarts + (kind in RESTARTING) + (kind == "bad node"), (
            f"see {self.nodes[0].log}"
        )
        return {"kind": kind, "phase": phase, "detect": detected, "resume": resumed}


def prompts_of(run):
    files = sorted((run / "samples").glob("step_*"))
    return [[(row["prompt_id"], row["sample"]) for row in rows_of(file)] for file in files]


def benchmark(folder, seed, count, bad_nodes=0):
    rng, kinds = random.Random(seed), list(islice(cycle(KINDS), count))
    rng.shuffle(kinds)
    kinds, phases = (["bad node"] * bad_nodes, ["weight_sync"]) if bad_nodes else (kinds + LAST_KINDS, PHASES)
    steps = STEPS_BETWEEN * (len(kinds) + 2) + 8 * kinds.count("slow writes")  # the run goes on during those
    with Cluster(folder, 3) as cluster:
        (cluster.shared / "config.yaml").write_text(CONFIG)
        plain = Run(cluster, "plain", steps)
        start = plain.wait(lambda: plain.said("step 1/")) - plain.began
        plain.finish()
        run, faults = Run(cluster, "faulty", steps), []
        for kind, phase in zip(kinds, cycle(phases)):
            faults.append(run.inject(kind, phase, (run.steps() if faults else 0) + STEPS_BETWEEN - 1, rng))
            print(faults[-1], flush=True)
        run.finish()
    (folder / "faults.json").write_text(json.dumps({"seed": seed, "steps": steps, "start": start, "faults": faults}))
    assert prompts_of(run.folder) == prompts_of(plain.folder) and len(prompts_of(run.folder)) == steps
    found, expected = (load_file(one.folder / "hf/model.safetensors") for one in (run, plain))
    assert all(found[name].equal(expected[name]) for name in expected), "the weights differ"
    os.chdir(cluster.shared)
    report = oracle.replay("faulty")
    assert not report.differences, report.differences
    print(f"{len(kinds)} faults in {steps} steps; a normal start takes {start:.0f} s; unchecked: {report.unchecked}")
    for kind in dict.fromkeys(KINDS + LAST_KINDS):
        of_kind = [fault for fault in faults if fault["kind"] == kind]
        times = [[fault[name] for fault in of_kind if fault[name]] for name in ("detect", "resume")]
        print(f"| {kind} | {len(of_kind)} |", *(f"{median(t):.0f} ({max(t):.0f}) |" if t else "|" for t in times))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--faults", type=int, default=20)
    parser.add_argument("--bad-nodes", type=int, default=0)
    options = parser.parse_args()
    benchmark(options.folder.absolute(), options.seed, options.faults, options.bad_nodes)
