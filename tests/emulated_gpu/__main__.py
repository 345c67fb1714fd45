"""Run a Python program on emulated GPUs: PYTHONPATH=tests python -m emulated_gpu [--ranks N] SCRIPT|MODULE ARGUMENT...

Only these processes have the emulated GPU. Programs that they start, such as vLLM engines, run on the CPU.
"""

import argparse
import os
import runpy
import sys
from pathlib import Path

import emulated_gpu


def run(program, arguments):
    sys.argv = [program, *arguments]
    if program.endswith(".py"):
        sys.path.insert(0, str(Path(program).parent))
        runpy.run_path(program, run_name="__main__")
    else:
        runpy.run_module(program, run_name="__main__", alter_sys=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, help="fork so many ranks, with torchrun's variables")
    parser.add_argument("program", help="a .py file or a module")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    print("EMULATED GPU: nothing below is a GPU result or timing", file=sys.stderr)
    os.environ.setdefault("EMULATED_GPUS", str(options.ranks or 1))
    emulated_gpu.install()
    if options.ranks is None:
        return run(options.program, options.arguments)
    import megarl.learner.learner  # noqa: F401
    from emulated_gpu.ranks import fork_ranks

    fork_ranks(run, options.ranks, options.program, options.arguments)


if __name__ == "__main__":
    main()
