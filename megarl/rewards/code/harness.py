"""Runs inside the sandbox, by any Python from 3.8 on: sets the limits, then runs a program and its tests.

Arguments: the descriptors of the job (JSON) and of a socket to the parent. Only the harness says "started", before the
program runs. After the last assert it reads a token that the parent has left in the socket, and answers with its
digest: an exit code, or anything that the program prints, proves nothing.
"""

from __future__ import annotations

import ast
import hashlib
import json
import os
import resource
import sys
import types
from typing import Any

FILE = "/tmp/solution.py"
PLAIN = (type(None), bool, int, float, complex, str, bytes)
CONTAINERS = (list, tuple, set, frozenset, dict)


def main() -> None:
    with open(int(sys.argv[1]), encoding="utf-8") as file:
        job = json.load(file)
    parent, sys.argv = int(sys.argv[2]), [FILE]
    for name, limit in job["limits"].items():
        resource.setrlimit(getattr(resource, name), (limit, limit))
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("1000")  # if the machine runs out of memory, this goes first
    tests = compile(Honest().visit(ast.parse(job.get("asserts", ""))), "tests", "exec", dont_inherit=True)
    os.write(parent, b"started\n")
    with open(FILE, "w", encoding="utf-8", errors="replace") as file:
        file.write(job["program"])
    is_script = "asserts" not in job and "function" not in job
    module = types.ModuleType("__main__" if is_script else "solution")
    module.__file__, sys.modules[module.__name__] = FILE, module
    if not is_script:
        output = os.dup(1)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        exec("from typing import *", vars(module))  # starter code names List and Optional without importing them
    exec(compile(job["program"], FILE, "exec", dont_inherit=True), vars(module))
    if "function" in job:
        function = getattr(module, job["function"], None) or getattr(module.Solution(), job["function"])
        with open(output, "w") as file:
            json.dump(function(*job["arguments"]), file)
        os._exit(0)
    if "asserts" in job:
        vars(module).update(__name__="__main__", __honest__=honest)
        sys.modules["__main__"] = module
        exec(tests, vars(module))
        os.write(parent, hashlib.sha256(os.read(parent, 32)).hexdigest().encode())
        os._exit(0)


class Honest(ast.NodeTransformer):
    """Passes both sides of each == through `honest`."""

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        self.generic_visit(node)
        if len(node.ops) > 1 or not isinstance(node.ops[0], ast.Eq):
            return node
        call = ast.Call(ast.Name("__honest__", ast.Load()), [node.left, node.comparators[0]], [])
        return ast.fix_missing_locations(ast.copy_location(call, node))


def honest(left: Any, right: Any) -> Any:
    """left == right, but plain data equals nothing for which the program decides, or that equals everything."""
    for value, other in ((left, right), (right, left)):
        if any(map(is_rigged, leaves(value))) and all(type(leaf) in PLAIN for leaf in leaves(other)):
            return False
    return left == right


def is_rigged(value: Any) -> bool:
    if type(value) in PLAIN:
        return False
    code = getattr(type(value).__eq__, "__code__", None)
    if code is not None and code.co_filename == FILE:
        return True
    try:
        return (value == object()) is True
    except Exception:
        return False


def leaves(value: Any) -> list[Any]:
    """Return what containers hold, at any depth, and the containers of other than the built-in types."""
    found, left, seen = [], [value], set()
    while left:
        one = left.pop()
        if type(one) not in CONTAINERS:
            found.append(one)
        if isinstance(one, CONTAINERS) and id(one) not in seen:
            seen.add(id(one))
            left.extend([*one, *one.values()] if isinstance(one, dict) else one)
    return found


if __name__ == "__main__":
    main()
