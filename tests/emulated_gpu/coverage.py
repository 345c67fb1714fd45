"""Line coverage of megarl's GPU-only code. With EMULATED_COVERAGE=FOLDER processes record there which lines they run;
`python -m emulated_gpu.coverage FOLDER` reports the others, and fails below LEAST.

GPU-only are the branches of `if` statements that only a GPU takes, what follows an early return for the CPU, and the
functions that only a GPU run reaches. Triton's kernels are left out: the interpreter runs rewritten copies of them.

Only these statements are instrumented, as they are imported. A tracer would slow Triton's interpreter, and would lose
the lines of engines, which end by SIGKILL.
"""

import ast
import builtins
import os
import re
import sys
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path

FOLDER, LEAST = "EMULATED_COVERAGE", 0.95
PACKAGE = Path(__file__).parents[2] / "megarl"
LEFT_OUT = ("learner/cpu.py", "planner/", "config/")  # they speak of GPUs, and run on every machine
ON_GPU = re.compile(r"cuda(?! is None)|on_gpu|\bnccl\b|_pinned|self\._gpu\b|self\._awake is not None")
IN_LEARNER = re.compile(r"transformer_engine|fp8|'rope'|precision_aware|cpu_offload|overlap_|gather_is_due|int16")
ON_CPU = re.compile(
    r"is_cpu|== 'cpu'|not \(?[\w.]*(is_cuda|transformer_engine|config\.fp8|is_available|on_gpu|_needed)"
)
FUNCTIONS = {  # file -> a pattern for the names of its GPU-only functions
    "learner/fast_paths.py": "free_fp8_weights",
    "learner/megatron_patches.py": "_accumulate_in_gemms|_total_norm",
    "learner/modules/packed.py": "calls",
    "learner/modules/shared_prompts.py": ".*",
    "learner/trainable.py": "_give_placeholder_grad",
    "learner/mesh.py": "device_index|check_devices",
    "ops/kernels.py": "logit_stats|merge_stats|logit_grad|policy_epilogue|_or",
    "ops/tuning.py": "tuned|_device_name",
    "commands/rehearsal/meter.py": "_in_use",
    "runtime/compile_caches.py": "local_caches",
    "rollout/engines/engine.py": "engine_gpus|ranks_here",
    "config/quantization.py": ".*",
    "rollout/weight_sync/group.py": "_environment",
    "rollout/weight_sync/inbox.py": "_ipc_handle|_open_ipc_handle|_shareable|_pin|_unpin",
}


def gpu_only(tree, name):
    """Return the GPU-only statements of a file of the package."""
    blocks = []
    for node in () if name.startswith(LEFT_OUT) else ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and re.fullmatch(FUNCTIONS.get(name, ""), node.name):
            blocks += node.body
        for body in _bodies(node):
            for i, statement in enumerate(body):
                test = ast.unparse(statement.test) if isinstance(statement, ast.If) else ""
                if ON_CPU.search(test):
                    returns = isinstance(statement.body[-1], ast.Return)
                    blocks += body[i + 1 :] if returns else statement.orelse
                elif ON_GPU.search(test) or name.startswith(("learner/", "ops/")) and IN_LEARNER.search(test):
                    blocks += statement.body
    statements = {node for block in blocks for node in ast.walk(block) if isinstance(node, ast.stmt)}
    return {node for node in statements if not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))}


def _bodies(node):
    bodies = (getattr(node, name, None) for name in ("body", "orelse", "finalbody"))
    return [body for body in bodies if isinstance(body, list)]


def record():
    """Instrument the modules of the package that are imported from now on."""
    file, plain = Path(os.environ[FOLDER], "lines"), SourceFileLoader.get_code

    @cache
    def ran(line):
        with file.open("a") as lines:
            lines.write(f"{line}\n")

    def get_code(loader, module):
        path = Path(loader.path)
        if not path.is_relative_to(PACKAGE):
            return plain(loader, module)
        tree, name = ast.parse(path.read_bytes()), path.relative_to(PACKAGE).as_posix()
        chosen = gpu_only(tree, name)
        for body in [body for node in ast.walk(tree) for body in _bodies(node)] if chosen else ():
            body[:] = [part for node in body for part in ([_note(name, node), node] if node in chosen else [node])]
        return compile(tree, path, "exec", dont_inherit=True)

    builtins._gpu_line_ran, SourceFileLoader.get_code = ran, get_code


def _note(name, statement):
    note = ast.parse(f"_gpu_line_ran('{name}:{statement.lineno}')").body[0]
    for node in ast.walk(note):
        ast.copy_location(node, statement)
    return note


def lines():
    """Return all GPU-only lines, as file:number."""
    names = {file: file.relative_to(PACKAGE).as_posix() for file in sorted(PACKAGE.rglob("*.py"))}
    found = {name: gpu_only(ast.parse(file.read_bytes()), name) for file, name in names.items()}
    return [f"{name}:{number}" for name, nodes in found.items() for number in sorted({node.lineno for node in nodes})]


def main():
    every, ran = lines(), set(Path(sys.argv[1], "lines").read_text().split())
    missed = [line for line in every if line not in ran]
    share = 1 - len(missed) / len(every)
    print(f"Emulated GPU: {share:.1%} of {len(every)} GPU-only lines ran. Not run:", *missed)
    sys.exit(0 if share >= LEAST else f"That is less than {LEAST:.0%}.")


if __name__ == "__main__":
    main()
