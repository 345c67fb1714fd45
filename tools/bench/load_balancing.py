"""Measure a rollout of two engines, one of them slowed down, under the queue and under round robin, in turns.

    python tools/bench/load_balancing.py [--slowdown 3] [--groups 192] [--repeats 2]

Engine 0 is slowed by stopping its process for part of the time. The ideal is the rollout's tokens over the sum of both
engines' throughputs, each measured in the same rollout while the engine was full.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import wait
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from gpu.models import make_config, random_model  # noqa: E402

from megarl.models.family import architecture, read_hf_config  # noqa: E402
from megarl.models.storage.hugging_face import HuggingFaceFiles  # noqa: E402
from megarl.models.weights import manifest  # noqa: E402
from megarl.rollout.engines.messages import Finished, Request, Sampling  # noqa: E402
from megarl.rollout.engines.pool import RolloutPool  # noqa: E402
from megarl.rollout.engines.replica import EngineReplica  # noqa: E402
from megarl.rollout.engines.request_queue import RequestQueue  # noqa: E402
from megarl.rollout.engines.router import RoundRobin  # noqa: E402

SLOTS, GROUP, LIMIT = 16, 4, 64
ENDS = range(10)  # of the toy's 320 tokens: lengths are geometric, with a mean of about 28
RUN_SECONDS = 0.05  # between two stops of the slow engine


class TimedPool(RolloutPool):
    arrivals: defaultdict[int, list[tuple[float, int]]]  # engine -> (time, tokens) of its responses

    def balance(self, queued: bool) -> None:
        router, self.arrivals = self.supervisor.router, defaultdict(list)
        router.policy = RequestQueue(self.replicas, SLOTS, router.dispatch) if queued else RoundRobin(by_place=True)
        for replica in self.replicas:
            replica._receive = partial(self.on_message, replica)

    def on_message(self, replica: EngineReplica, message: Any) -> None:
        if isinstance(message, Finished):
            self.arrivals[replica.index] += [(time.monotonic(), len(one.token_ids)) for _, one in message.responses]
        EngineReplica._receive(replica, message)


def rollout(pool: TimedPool, groups: int, slowdown: float) -> float:
    """Return the seconds of a rollout."""
    requests = [Request([20 + i // GROUP % 300, 30, 40], seed=i) for i in range(groups * GROUP)]
    slow: Any = pool.replicas[0].engine
    began, future = time.monotonic(), pool.start(pool.generate(requests, Sampling(1.0, 1.0, 0, LIMIT), GROUP))
    while not wait([future], RUN_SECONDS).done:
        slow.process.popen.send_signal(signal.SIGSTOP)
        wait([future], RUN_SECONDS * (slowdown - 1))
        slow.process.popen.send_signal(signal.SIGCONT)
    future.result()
    return time.monotonic() - began


def throughput(arrivals: list[tuple[float, int]]) -> float:
    """Return an engine's tokens per second, without the first and the last responses that fill its slots."""
    times, tokens = np.array(arrivals[SLOTS:-SLOTS]).T
    return float(tokens[1:].sum() / (times[-1] - times[0]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--slowdown", type=float, default=3.0)
    parser.add_argument("--groups", type=int, default=192, help=f"of {GROUP} responses each")
    parser.add_argument("--repeats", type=int, default=2)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        model = random_model("toy", Path(folder))
        config = make_config(model, "fp32", 8, LIMIT, rollout={"engines": 2, "max_sequences": SLOTS})
        arch = architecture(read_hf_config(model))
        with TimedPool(config, Path(folder), manifest(arch), ends=ENDS) as pool:
            pool.update_weights(HuggingFaceFiles(str(model)).tensors(arch), 0)
            pool.balance(queued=True)
            rollout(pool, 8, slowdown=1)  # warm-up
            for name in ("queue", "round_robin") * options.repeats:
                pool.balance(queued=name == "queue")
                seconds = rollout(pool, options.groups, options.slowdown)
                slow, fast = (throughput(pool.arrivals[index]) for index in (0, 1))
                ideal = sum(tokens for one in pool.arrivals.values() for _, tokens in one) / (slow + fast)
                print(f"{name}: {seconds:.1f} s, {seconds / ideal:.2f} x ideal; {slow:.0f} and {fast:.0f} tokens/s")


if __name__ == "__main__":
    main()
