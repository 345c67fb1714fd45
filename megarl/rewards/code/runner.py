"""Runs test code after a program, in its process in the sandbox, under any Python from 3.8 on.

After the last test it reads a token that the parent has left in the socket, and answers with its digest: an exit code,
or anything that the program prints, proves nothing. The job's keys are the fields of asserts.py's `Asserts`.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
import types
from os import _exit, read, write  # tests may patch these modules
from time import monotonic

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

FILE, TEST_FILE, REPORT = "/tmp/solution.py", "/tmp/test_solution.py", 3
PLAIN = (type(None), bool, int, float, complex, str, bytes)
CONTAINERS = (list, tuple, set, frozenset, dict)
EQUAL = [f"assert{kind}Equal" for kind in ("", "Almost", "List", "Tuple", "Dict", "Sequence", "Count")]
SKIPS = ("Skipped", "SkipTest", "XFailed")
TICK_SECONDS = 0.02
PYTEST = "-qq --tb=no --assert=plain --noconftest -c /dev/null --rootdir=/tmp -p no:cacheprovider -p no:faulthandler"


class TestsExit(BaseException):
    """The test code's own sys.exit(0)."""


class Runner:
    """Made before the program runs, so that a failure to compile or import is the tests' own.

    With the job's key `absent`, there is no program: only a failure before the tests have touched it counts.
    """

    def __init__(self, job: dict[str, Any], solution: types.ModuleType) -> None:
        self._job, self._solution, self._errors = job, solution, os.dup(2)
        self._ticked, self._passed = 0.0, 0
        self._touched = self._ever_touched = False
        self._unfinished: set[str] = set()
        tree = Instrument().visit(ast.parse(job["asserts"]))
        for place, node in reversed([*enumerate(tree.body, 1)]) if job.get("borrowed") else ():
            if not isinstance(node, ast.Expr) and getattr(node, "module", "") != "__future__":
                tree.body.insert(place, ast.copy_location(ast.Expr(called("__lend__", [], node)), node))
        self._code = compile(tree, "tests", "exec", dont_inherit=True)
        for statement in job.get("requires", ()):
            exec(statement, {})
        if "absent" in job:
            uses = ("call", "getattribute", "bool", "eq", "hash", "repr", "enter", "exit")  # others raise TypeError
            absent = type("Absent", (), {f"__{use}__": self._touch for use in uses})()
            vars(solution).update(dict.fromkeys(job["absent"], absent))

    def run(self) -> None:
        try:
            self._run()
        except BaseException as error:
            self._fail(summary(error), error)
        write(REPORT, hashlib.sha256(read(REPORT, 32)).hexdigest().encode())
        _exit(0)

    def _run(self) -> None:
        job, of_program = self._job, dict(vars(self._solution))
        module = sys.modules["__main__"] = types.ModuleType("tests") if job.get("own_module") else self._solution
        names = vars(module)
        names.update(of_program, __name__="__main__")
        names.update(__honest__=honest, __comparable__=comparable, __tick__=self._assert_begins, __leave__=leave)
        names.update(__lend__=lambda: self._lend(names))
        try:  # noqa: SIM105
            exec(self._code, names)
        except TestsExit:
            pass
        for call in job.get("calls", ()):
            self._tick()
            finished(eval(call, names))
            self._passed += 1
        if not job.get("collected"):
            return
        if job["framework"] == "pytest":
            self._pytest({name: value for name, value in names.items() if of_program.get(name) is not value})
        else:
            self._unittest([names[name] for name in job["collected"]])
        if not self._passed:
            self._fail("every test was skipped")

    def _lend(self, names: dict[str, Any]) -> None:
        """Give the program what it lacks and the tests have defined so far, such as a class of tree nodes."""
        for name in names.keys() & self._job["borrowed"]:
            vars(self._solution).setdefault(name, names[name])

    def _fail(self, why: str, error: BaseException | None = None) -> None:
        """End the run. The last two lines of stderr say where in the tests the `error` arose, and why."""
        if not self._touched:
            write(self._errors, f"\ntests:{line_in_tests(error)}\n{why}\n".encode(errors="replace"))
            _exit(1)

    def _touch(self, *_: object, **__: object) -> None:
        self._touched = self._ever_touched = True
        raise LookupError("there is no program")

    def _assert_begins(self) -> None:
        if "absent" in self._job:
            self._touch()
        self._tick()

    def _tick(self) -> None:
        """Have the parent restart the clock."""
        if monotonic() - self._ticked > TICK_SECONDS:
            self._ticked = monotonic()
            write(REPORT, b".")

    def _skipped(self, name: str) -> None:
        if name not in self._job["optional"]:  # a program can raise SkipTest too
            self._fail(f"{name} was skipped")

    def _refuse_skip_by_program(self, error: BaseException | None) -> None:
        for one in (error, getattr(error, "__context__", None)):  # pytest wraps the skip of a TestCase
            trace = one.__traceback__ if one is not None and type(one).__name__ in SKIPS else None
            while trace:
                if trace.tb_frame.f_code.co_filename == FILE:
                    self._fail("the program has skipped a test")
                trace = trace.tb_next

    def _unittest(self, classes: list[Any]) -> None:
        import unittest

        def failed(test: object, error: Any) -> None:
            if error:
                self._fail(summary(error[1]), error[1])

        result, passed = unittest.TestResult(), []  # type: ignore[var-annotated]
        vars(result).update(addError=failed, addFailure=failed, addSubTest=lambda _, *rest: failed(*rest))
        vars(result).update(startTest=lambda _: self._tick(), addSuccess=passed.append)
        vars(result).update(addSkip=lambda *_: self._refuse_skip_by_program(sys.exc_info()[1]))
        tests = [test for one in classes for test in unittest.TestLoader().loadTestsFromTestCase(one)]
        unittest.TestSuite(tests).run(result)
        for test in set(tests).difference(passed):
            self._skipped(test.id().rpartition(".")[2])  # type: ignore[union-attr]
        self._passed += len(passed)

    def _pytest(self, names: dict[str, Any]) -> None:
        """Give pytest a module with what the tests define: the response's own tests and fixtures don't count."""
        import pytest

        module = sys.modules["test_solution"] = types.ModuleType("test_solution")
        vars(module).update(names, __name__="test_solution", __file__=TEST_FILE)
        os.close(os.open(TEST_FILE, os.O_CREAT))
        os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        classes = "python_classes=" + " ".join(self._job["collected"])
        code = pytest.main([*PYTEST.split(), "-o", classes, TEST_FILE], plugins=[self])
        if code or self._unfinished:
            self._fail(f"pytest has not passed all tests (exit code {int(code)})")

    def pytest_collection_modifyitems(self, items: list[Any]) -> None:
        owners = {item: item.nodeid.split("::")[1].partition("[")[0] for item in items}
        items[:] = [item for item in items if owners[item] in self._job["collected"]]
        self._unfinished = {item.nodeid for item in items}
        for name in sorted(set(self._job["collected"]).difference(owners.values())):
            self._fail(f"pytest can't collect {name}")

    def pytest_runtest_logstart(self) -> None:
        self._touched = False  # its fixtures don't depend on earlier tests, but the test itself may
        self._tick()

    def pytest_pyfunc_call(self, pyfuncitem: Any) -> None:
        test = pyfuncitem.obj

        def run(**fixtures: Any) -> None:
            try:
                finished(test(**fixtures))
            except Exception as error:  # pytest drops the traceback of a SkipTest before it reports it
                self._refuse_skip_by_program(error)
                raise

        pyfuncitem.obj = run

    def pytest_runtest_makereport(self, item: Any, call: Any) -> None:
        self._touched |= self._ever_touched and call.when != "setup"
        if call.excinfo is None:
            self._passed += call.when == "call"
        elif item.get_closest_marker("xfail"):
            self._skipped(item.originalname)
        elif call.excinfo.typename in SKIPS:
            self._refuse_skip_by_program(call.excinfo.value)
            self._skipped(item.originalname)
        else:
            self._fail(summary(call.excinfo.value), call.excinfo.value)

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.when == "call" or report.skipped:
            self._unfinished.discard(report.nodeid)


def summary(error: BaseException) -> str:
    return ": ".join([type(error).__name__, *str(error).strip().splitlines()[:1]])[:200]


def line_in_tests(error: BaseException | None) -> int:
    """Return the number of the innermost line of the tests in an error's traceback, or 0 if it has none."""
    line, trace = 0, error.__traceback__ if error is not None else None
    while trace:
        if trace.tb_frame.f_code.co_filename == "tests":
            line = trace.tb_lineno or 0
        trace = trace.tb_next
    return line


def finished(result: Any) -> None:
    """Run what an async test returns."""
    if isinstance(result, types.CoroutineType):
        import asyncio

        asyncio.run(result)


def leave(code: object = 0) -> None:
    raise AssertionError(f"the tests exit with {code}") if code else TestsExit


def called(name: str, arguments: list[ast.expr], place: ast.AST) -> ast.Call:
    return ast.copy_location(ast.Call(ast.copy_location(ast.Name(name, ast.Load()), place), arguments, []), place)


def dotted(node: ast.AST) -> str:
    return f"{dotted(node.value)}.{node.attr}" if isinstance(node, ast.Attribute) else getattr(node, "id", "")


class Instrument(ast.NodeTransformer):
    """Guards comparisons, gives each assert its own time, and keeps the tests from ending the process."""

    def __init__(self) -> None:
        self._mains, self._depth = {"pytest.main", "unittest.main"}, 0

    def visit_Constant(self, node: ast.Constant) -> ast.AST:
        return node  # the default is slow

    def visit_Import(self, node: ast.Import) -> ast.AST:
        self._mains |= {f"{one.asname}.main" for one in node.names if one.name in ("pytest", "unittest")}
        return node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST:
        self._mains |= {one.asname or one.name for one in node.names if f"{node.module}.{one.name}" in self._mains}
        return node

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        self._depth += 1
        self.generic_visit(node)
        self._depth -= 1
        return node

    def visit_Assert(self, node: ast.Assert) -> list[ast.AST]:
        return [ast.copy_location(ast.Expr(called("__tick__", [], node)), node), self.generic_visit(node)]

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        self.generic_visit(node)
        if len(node.ops) > 1 or not isinstance(node.ops[0], ast.Eq):
            return node
        return called("__honest__", [node.left, node.comparators[0]], node)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        name = dotted(node.func)
        if name in self._mains and not any(keyword.arg == "exit" for keyword in node.keywords):
            return ast.copy_location(ast.Constant(0), node)  # the Runner starts the framework
        if name in ("sys.exit", "exit", "quit", "SystemExit") and not self._depth:
            return called("__leave__", node.args, node)
        if name.rpartition(".")[2] in EQUAL:
            node.args[:] = [
                ast.copy_location(ast.Starred(called("__comparable__", node.args[:], node), ast.Load()), node)
            ]
        return node


def honest(left: Any, right: Any) -> Any:
    """left == right, but plain data equals nothing for which the program decides, or that equals everything."""
    return not is_unfair(left, right) and left == right


def comparable(*arguments: Any) -> tuple[Any, ...]:
    assert len(arguments) < 2 or not is_unfair(*arguments[:2]), "the program's own __eq__ would decide"
    return arguments


def is_unfair(left: Any, right: Any) -> bool:
    return any(
        any(map(is_rigged, leaves(value)))
        and all(type(leaf) in PLAIN or type(leaf).__module__.startswith("_pytest.") for leaf in leaves(other))  # approx
        for value, other in ((left, right), (right, left))
    )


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
