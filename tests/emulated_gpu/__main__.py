"""Run a Python program on emulated GPUs: PYTHONPATH=tests python -m emulated_gpu OPTION... SCRIPT|MODULE ARGUMENT...

With --gpus, the program and all that it starts have them, such as megarl's ranks and engines. Otherwise only the
program's own processes do, and engines run on the CPU.
"""

import argparse
import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

import emulated_gpu


def run(program, arguments):
    sys.argv = [program, *arguments]
    if program.endswith(".py"):
        sys.path.insert(0, str(Path(program).parent))
        runpy.run_path(program, run_name="__main__")
    else:
        runpy.run_module(program, run_name="__main__", alter_sys=True)


def on_a_node(gpus, program, arguments):
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *["-m"] * (not program.endswith(".py")), program, *arguments]
        return subprocess.run(command, env=os.environ | emulated_gpu.node(gpus, Path(folder))).returncode


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--gpus", type=int, help="of the node")
    mode.add_argument("--ranks", type=int, help="fork so many ranks, with torchrun's variables")
    parser.add_argument("program", help="a .py file or a module")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    print("EMULATED GPU: nothing below is a GPU result or timing", file=sys.stderr)
    if options.gpus:
        sys.exit(on_a_node(options.gpus, options.program, options.arguments))
    emulated_gpu.install()
    if options.ranks is None:
        return run(options.program, options.arguments)
    import megarl.learner.learner  # noqa: F401
    from emulated_gpu.ranks import fork_ranks

    fork_ranks(run, options.ranks, options.program, options.arguments)


if __name__ == "__main__":
    main()
