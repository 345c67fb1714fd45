"""vLLM spawns the workers of a tensor-parallel engine, and each imports it again. After `install`, the processes that
multiprocessing spawns come from a fork server for engines instead."""

import json
import os
import sys
from multiprocessing import spawn

import forks


def install():
    original = spawn.get_command_line

    def get_command_line(**files):
        engine = [sys.executable, "-m", "megarl.rollout.engines.worker"]
        if (command := forks.proxied(engine, os.environ)) is engine:
            return original(**files)
        return [*command[:-2], __file__, "--multiprocessing-fork", json.dumps(files)]

    spawn.get_command_line = get_command_line


if __name__ == "__main__":
    spawn.spawn_main(**json.loads(sys.argv[2]))
