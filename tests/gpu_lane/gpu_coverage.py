"""Report the lane's line coverage of the GPU-only code in megarl/learner and megarl/ops: python gpu_coverage.py FOLDER.

GPU-only are the bodies of `if` statements whose condition asks for a GPU, what follows an early return for the CPU, and
the functions that only a GPU run reaches. Triton's kernels are left out: the interpreter runs rewritten copies of them.
"""

import ast
import re
import sys
from pathlib import Path

from emulated_gpu import SITE

import megarl

ON_GPU = re.compile(
    r"cuda|on_gpu|transformer_engine|fp8|\"rope\"|precision_aware|cpu_offload|overlap_|gather_is_due|int16"
)
ON_CPU = re.compile(r"is_cpu|== 'cpu'|not .*(is_cuda|transformer_engine|config\.fp8|is_available)")
FUNCTIONS = {  # file -> a pattern for the names of its GPU-only functions
    "learner/fast_paths.py": "free_fp8_weights",
    "learner/megatron_patches.py": "has_apex",
    "learner/modules/packed.py": "keys",
    "learner/modules/shared_prompts.py": ".*",
    "learner/trainable.py": "_give_placeholder_grad",
    "learner/mesh.py": "device_index|check_devices",
    "ops/kernels.py": "logit_stats|merge_stats|logit_grad|policy_epilogue|_or",
    "ops/tuning.py": "tuned|_device_name",
}


def gpu_only(file: Path, name: str) -> set[int]:
    """Return the lines of a file's GPU-only code."""
    blocks = []
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.FunctionDef) and re.fullmatch(FUNCTIONS.get(name, ""), node.name):
            blocks += node.body
        body = getattr(node, "body", None)
        for i, statement in enumerate(body if isinstance(body, list) else []):
            test = ast.unparse(statement.test) if isinstance(statement, ast.If) else ""
            if ON_CPU.search(test):
                blocks += body[i + 1 :] if isinstance(statement.body[-1], ast.Return) else statement.orelse
            elif ON_GPU.search(test):
                blocks += statement.body
    return {line for block in blocks for line in range(block.lineno, block.end_lineno + 1)}


def main() -> None:
    sys.path.append(str(SITE))
    import coverage

    recorded = coverage.Coverage(f"{sys.argv[1]}/.coverage")
    recorded.combine(keep=True)
    root, total, missed = Path(megarl.__file__).parent, 0, []
    for file in sorted([*root.glob("learner/**/*.py"), *root.glob("ops/*.py")]):
        name = str(file.relative_to(root))
        if name != "learner/cpu.py":
            _, statements, _, not_run, _ = recorded.analysis2(str(file))
            lines = gpu_only(file, name)
            total += len(lines.intersection(statements))
            missed += [f"{name}:{line}" for line in not_run if line in lines]
    print(f"Emulated GPU: {1 - len(missed) / total:.1%} of {total} GPU-only lines ran. Not run:", *missed)


if __name__ == "__main__":
    main()
