"""Measure what routing replay costs rank 0 with the routes of Qwen3-235B-A22B: its CPU time and memory for a step.

    python tools/bench/routes.py [--responses 256,512] [--against CHECKOUT] [--rounds 2]

Rank 0 is that of cluster.py, in the layout of the config qwen3_235b_a22b. Its scripted engines return 8,000 tokens with
their routes, and what it sends to other ranks goes through a socket to a process that discards it. With --against, the
package of another checkout takes turns with this one.
"""

import argparse
import json
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cluster
import numpy as np
import psutil
import scripted_engines
import torch
import torch.distributed as dist

from megarl.learner import scatter
from megarl.learner.mesh import Mesh

LAYERS, EXPERTS, TOPK, TOKENS = 94, 128, 8, 8000
TP, DP, PP = 2, 8, 8
RANKS = range(TP * DP * PP)
STAGES = [tuple(layers.tolist()) for layers in np.array_split(np.arange(LAYERS), PP)]
STEPS = 2  # the second shows whether the first one's samples are still there


def script_routes() -> None:
    """Have the scripted engines return responses of TOKENS tokens, with random routes."""
    routes = np.random.default_rng(0).integers(0, EXPERTS, (TOKENS + 1024, LAYERS, TOPK), np.uint8)
    finish = scripted_engines.ScriptedEngine._finish

    def finish_with_routes(engine: Any, number: int) -> Any:
        prompt_tokens, response = len(engine._plans[number][1].prompt_ids), finish(engine, number)
        return replace(response, routes=routes[: prompt_tokens + len(response.token_ids) - 1])

    scripted_engines.MEDIAN_SHARE = 0.99
    scripted_engines.PROMPT_SIGMA = scripted_engines.RESPONSE_SIGMA = 0.0
    scripted_engines.ScriptedEngine._finish = finish_with_routes


def open_sink() -> socket.socket:
    """Return a socket whose other end is read, and forgotten, by another process."""
    ours, theirs = socket.socketpair()

    def discard() -> None:
        ours.close()
        buffer = bytearray(2**22)
        while theirs.recv_into(buffer):
            pass

    multiprocessing.get_context("fork").Process(target=discard, daemon=True).start()
    return ours


def script_ranks(sink: socket.socket) -> None:
    """Make the only rank act as the first of RANKS while it scatters."""

    def send(tensor: torch.Tensor, *_: Any) -> None:
        sink.sendall(tensor.numpy().data)

    def send_objects(objects: list[Any], **_: Any) -> None:
        send(dist.distributed_c10d._object_to_tensor(objects[0], "cpu", None)[0])

    mesh = Mesh.__new__(Mesh)
    mesh.rank = mesh.dp_rank = 0
    mesh.dp_size, mesh.control, mesh._replica = DP, None, None
    mesh._replicas = [[rank for rank in RANKS if rank // TP % DP == replica] for replica in range(DP)]
    mesh.broadcast = lambda value: value
    mesh.gather = lambda _: [(rank // TP % DP, STAGES[rank // (TP * DP)]) for rank in RANKS]
    layers = [SimpleNamespace(layer_number=layer + 1, mlp=SimpleNamespace(router=None)) for layer in STAGES[0]]
    stage = SimpleNamespace(layers=layers, config=SimpleNamespace(num_layers=LAYERS, moe_router_topk=TOPK))

    def scatter_to_all(learner: Any, *arguments: Any, **options: Any) -> Any:
        mesh.cp_size, mesh.device = 1, learner.mesh.device
        first_rank = SimpleNamespace(**vars(learner) | {"mesh": mesh, "policy": SimpleNamespace(module=stage)})
        first_rank.has_served_teacher, first_rank.token_multiple = False, 1
        real = dist.send, dist.broadcast, dist.send_object_list, dist.broadcast_object_list
        dist.send = dist.broadcast = send
        dist.send_object_list = dist.broadcast_object_list = send_objects
        try:
            return scatter.scatter(first_rank, *arguments, **options)
        finally:
            dist.send, dist.broadcast, dist.send_object_list, dist.broadcast_object_list = real

    cluster.train.scatter = sys.modules["megarl.learner.checks.differences"].scatter = scatter_to_all


def measure(responses: int) -> dict[str, float]:
    """Return the figures of a step. This process becomes rank 0."""
    script_routes()
    script_ranks(open_sink())
    cluster.LAUNCHES_PER_TOKEN, cluster.SYNC_SECONDS = 1e-6, 0.0
    resident, mark = [], cluster.Gpus.mark
    cluster.Gpus.mark = lambda gpus: (resident.append(psutil.Process().memory_info().rss / 2**30), mark(gpus))
    settings = f"""schedule.prompts_per_step={responses // 8} schedule.minibatch_prompts=null reward.workers=1
        rollout.engines=8 rollout.max_response_tokens={TOKENS}"""
    tokenizer = "HuggingFaceTB/SmolLM2-135M-Instruct"
    options = argparse.Namespace(steps=STEPS, ranks=DP, speed=1e4, tokenizer=tokenizer, overrides=settings.split())
    figures = cluster.simulate("synchronous", options)
    return {
        "cpu_seconds": figures["main_thread_seconds"] + figures["other_threads_seconds"],
        "main_thread_seconds": figures["main_thread_seconds"],
        "growth_gib": figures["peak_gib"] - resident[0],
        "routes_gib": responses * (figures["response/length"] + 200) * LAYERS * TOPK / 2**30,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--responses", type=lambda text: [*map(int, text.split(","))], default=[256, 512])
    parser.add_argument("--against", type=Path, help="a checkout of another commit")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--once", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.once:
        print(json.dumps(measure(options.responses[0])), flush=True)
        os._exit(0)
    checkouts = {"this": Path(__file__).resolve().parents[2]} | ({"other": options.against} if options.against else {})
    print("| Responses | Checkout | Routes, GiB | CPU, s | Main thread, s | Peak over the idle rank's / routes |")
    print("|--:|---|--:|--:|--:|--:|")
    for count in options.responses:
        runs: dict[str, list[dict[str, float]]] = {name: [] for name in checkouts}
        for name in [*checkouts] * options.rounds:
            command = [sys.executable, __file__, "--once", f"--responses={count}"]
            variables = os.environ | {"PYTHONPATH": str(checkouts[name])}
            runs[name].append(json.loads(subprocess.check_output(command, env=variables).splitlines()[-1]))
        for name, figures in runs.items():
            cpu, main_thread, growth, routes = (statistics.mean(run[key] for run in figures) for key in figures[0])
            print(f"| {count} | {name} | {routes:.2f} | {cpu:.1f} | {main_thread:.1f} | {growth / routes:.2f} |")


if __name__ == "__main__":
    main()
