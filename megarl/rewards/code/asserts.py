"""Read test code: find every test that it defines, and what is to run it. runner.py does that in the sandbox."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache

from megarl.rewards.code.program import Starter
from megarl.rewards.code.source import DEFINITIONS, FUNCTIONS, INVALID, names_in, reading

MOST_CLOCKS = 20  # all tests of a row together get at most this many times reward.code.seconds
CHECK = re.compile(r"assert(?:_|[A-Z]).*|raises|warns|fail")
SKIPS = {"skip", "skipif", "skipIf", "skipUnless", "skipTest", "SkipTest", "xfail", "expectedFailure"}
PYTEST_HOOK = re.compile(r"(?:setup|teardown)_(?:module|function)|pytest_generate_tests")
FIXTURE = re.compile(r"cap(?:sys|fd|log|teesys)\w*|tmp(?:_path|dir)\w*|monkeypatch|recwarn|request|subtests")


@dataclass(frozen=True)
class Asserts:
    code: str  # runs after the program, in its namespace
    calls: tuple[str, ...] = ()  # expressions that run the plain test functions
    framework: str = "unittest"  # or pytest
    collected: tuple[str, ...] = ()  # the functions and classes that the framework runs
    optional: tuple[str, ...] = ()  # tests that say themselves that they may be skipped, or may fail
    requires: tuple[str, ...] = ()  # import statements that must work without the program
    needs: frozenset[str] = frozenset()  # the names that it uses and doesn't define
    own_module: bool = False  # it imports `solution`, so what it defines doesn't replace the program's names
    clocks: int = 1  # its whole time limit, in multiples of one test's
    starter: Starter = Starter()


class _Statement:
    """A statement of the module, and what occurs in it at any depth."""

    def __init__(self, node: ast.stmt) -> None:
        self.node, self.name = node, node.name if isinstance(node, DEFINITIONS) else ""
        self.nodes = [*_walk(node, into_definitions=bool(self.name))]
        self.loads = {one.id for one in self.nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Load)}
        self.words = self.loads | {one.attr for one in self.nodes if isinstance(one, ast.Attribute)}
        self.checks = sum(isinstance(one, ast.Assert) for one in self.nodes) + any(map(CHECK.fullmatch, self.words))
        self.decorators = " ".join(map(ast.unparse, getattr(node, "decorator_list", ())))
        self.parameters: list[str] = []  # those without a default
        if isinstance(node, FUNCTIONS):
            self.parameters = [one.arg for one in node.args.args[: len(node.args.args) - len(node.args.defaults)]]

    def has(self, *kinds: type) -> bool:
        return any(isinstance(one, kinds) for one in self.nodes)


@lru_cache(maxsize=16)
def read_asserts(code: str, entry_point: str | None) -> Asserts:
    """Raises ValueError if a test would not run: without it, wrong programs would pass."""
    with reading():
        return _Reader(code, entry_point).read()


class _Reader:
    def __init__(self, code: str, entry_point: str | None) -> None:
        self._lines, self._entry_point = re.split(r"\r\n?|\n", code), entry_point
        try:
            self._tree = ast.parse(code)
        except INVALID as error:
            raise ValueError(f"its tests are neither Python nor JSON ({error})") from None
        self._script = [_Statement(node) for node in self._tree.body if not isinstance(node, DEFINITIONS)]
        self._defined = [_Statement(node) for node in _definitions(self._tree)]
        self._all = self._script + self._defined
        self._loads = {name for one in self._all for name in one.loads}
        self._words = {name for one in self._all for name in one.words}

    def read(self) -> Asserts:
        self._rename_shadowed(self._tree)
        functions = [
            one for one in self._defined if isinstance(one.node, FUNCTIONS) and "fixture" not in one.decorators
        ]
        tests = [one for one in functions if self._is_test(one)]
        classes = [one for one in self._defined if self._is_test_class(one)]
        reached = self._reached([*self._script, *tests, *classes])
        others = {one: call for one in functions if one not in reached and (call := self._call_of(one))}
        hooks = [one for one in self._defined if one.decorators or PYTEST_HOOK.fullmatch(one.name)]
        reached = self._reached([*reached, *others, *hooks])
        self._refuse_unreached(reached)
        for one in tests:
            self._refuse_unknown_arguments(one)
        needs_pytest = bool(tests or classes) and (
            (any("pytest" in line for line in self._lines) and bool(self._words & {"fixture", "mark", *SKIPS}))
            or any(PYTEST_HOOK.fullmatch(one.name) for one in functions)
            or any(one.parameters or "skip" in one.decorators for one in tests)
            or not all(map(self._is_unittest, classes))
        )
        calls = [*([] if needs_pytest else [f"{one.name}()" for one in tests]), *others.values()]
        code, imported = "\n".join(self._lines), self._from_solution()
        needs = names_in("\n".join([code, *calls]))[1] | (imported or set())
        requires = [*_imports(one.node for one in reached), *["import pytest"] * (needs_pytest or "pytest" in needs)]
        repeats = needs_pytest or any(one.has(ast.For, ast.While) or one.checks and one.parameters for one in reached)
        count = 1 + sum(one.checks + sum(map(_is_named_test, one.nodes)) for one in reached)
        return Asserts(
            code,
            tuple(calls),
            "pytest" if needs_pytest else "unittest",
            tuple(one.name for one in ([*tests, *classes] if needs_pytest else classes)),
            tuple(_optional(self._tree, _skips(self._tree))) if self._words & SKIPS else (),
            tuple(dict.fromkeys([*requires, *["import numpy"] * ("np" in needs)])),
            frozenset(needs),
            imported is not None,
            MOST_CLOCKS if repeats else min(count, MOST_CLOCKS),
        )

    def _rename(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> None:
        name, line = f"{node.name}_line_{node.lineno}", node.lineno - 1
        self._lines[line] = re.sub(rf"\b{node.name}\b", name, self._lines[line], count=1)
        for one in self._defined:
            one.name = name if one.node is node else one.name

    def _rename_shadowed(self, scope: ast.Module | ast.ClassDef) -> None:
        """Keep a test that a later one of the same name would replace."""
        later = set()
        for node in reversed([one for one in scope.body if isinstance(one, DEFINITIONS)]):
            if node.name in later and node.name.lower().startswith("test") and node.name not in self._words:
                self._rename(node)
            later.add(node.name)
            if isinstance(node, ast.ClassDef):
                self._rename_shadowed(node)

    def _is_test(self, function: _Statement) -> bool:
        """Whether it is named as a test, and is neither a helper nor certain to be called by the module."""
        if not function.name.startswith("test") or function.parameters == ["candidate"] and self._entry_point:
            return False
        if function.parameters:
            return function.name not in self._loads or "parametrize" in function.decorators
        certain = [one for node in self._tree.body for one in (node.body if _is_main(node) else [node])]  # type: ignore[attr-defined]
        return isinstance(function.node, ast.AsyncFunctionDef) or not any(
            isinstance(one, ast.Expr) and _callee(one.value) == function.name for one in certain
        )

    def _bases(self, one: _Statement) -> list[_Statement]:
        names = {ast.unparse(base) for base in getattr(one.node, "bases", ())}
        direct = [other for other in self._defined if other.name in names and other.node.lineno < one.node.lineno]
        return direct + [base for other in direct for base in self._bases(other)]

    def _is_unittest(self, one: _Statement) -> bool:
        bases = [base for each in (one, *self._bases(one)) for base in getattr(each.node, "bases", ())]
        return any("TestCase" in ast.unparse(base) for base in bases)

    def _is_test_class(self, one: _Statement) -> bool:
        if not isinstance(one.node, ast.ClassDef):
            return False
        family = [one, *self._bases(one)]
        methods = {node.name for each in family for node in each.nodes if isinstance(node, FUNCTIONS)}
        tests = {name for name in methods if name.startswith("test") or name == "runTest"}
        if self._is_unittest(one):
            return bool(tests) or not any(one in self._bases(other) for other in self._defined)
        is_mixin = any(one in self._bases(other) for other in self._defined)
        is_meant = one.name.startswith("Test") or not is_mixin and any(each.checks for each in family)
        if not (tests - self._words and is_meant):
            return False
        if "__init__" in methods and any(each.checks for each in family):
            raise ValueError(f"nothing runs {one.name} of its tests: pytest collects no class that has __init__")
        return "__init__" not in methods

    def _call_of(self, function: _Statement) -> str | None:
        """Return the call of a test that is named in no framework's way, such as HumanEval's check(candidate)."""
        assert isinstance(function.node, FUNCTIONS)
        if self._entry_point and len(function.parameters) == 1:
            if function.name == "check" or function.parameters == ["candidate"] and function.name not in self._loads:
                if function.name not in self._loads:
                    self._rename(function.node)  # the program may have a `check` of its own
                return f"{function.name}({self._entry_point})"
        elif not (function.parameters or function.name in self._loads or re.match("(?i)setup|teardown", function.name)):
            return f"{function.name}()" if any(one.checks for one in self._reached([function])) else None
        return None

    def _reached(self, roots: list[_Statement]) -> list[_Statement]:
        found = list(roots)
        for one in found:
            found += [other for other in self._defined if other.name in one.loads and other not in found]
        return found

    def _refuse_unreached(self, reached: list[_Statement]) -> None:
        for one in self._defined:
            takes_function = one.name == "check" or any(_callee(node) in one.parameters for node in one.nodes)
            is_test = one.name.lower().startswith("test") or one.name.startswith("check") and takes_function
            if is_test and one not in reached and any(each.checks for each in self._reached([one])):
                hint = (
                    f" ({one.name}(f) needs a column entry_point)" if takes_function and not self._entry_point else ""
                )
                raise ValueError(f"nothing calls {one.name} of its tests{hint}")
            for outer in (node for node in one.nodes if isinstance(node, FUNCTIONS)):
                for inner in filter(self._is_uncalled, _definitions(outer)):
                    raise ValueError(f"nothing calls {inner.name} of its tests, which is inside {outer.name}")
                if self._is_uncalled(outer) and any(isinstance(node, ast.Yield) for node in _walk(outer, False)):
                    raise ValueError(f"nothing runs {outer.name} of its tests, which is a generator")
        if not any(one.checks or one.has(ast.Raise) for one in reached):
            raise ValueError("its tests have no assert that would run")

    def _is_uncalled(self, node: ast.stmt) -> bool:
        if not _is_named_test(node):
            return False
        test = _Statement(node)
        return test.name not in self._words and bool(test.checks) and not test.decorators

    def _refuse_unknown_arguments(self, test: _Statement) -> None:
        fixtures = " ".join(f"{one.name} {one.decorators}" for one in self._defined if "fixture" in one.decorators)
        if not test.decorators and "parametrize" not in self._words:
            for name in test.parameters:
                if not FIXTURE.fullmatch(name) and name not in re.findall(r"\w+", fixtures):
                    raise ValueError(f"nothing calls {test.name} of its tests, and its argument {name} is no fixture")

    def _from_solution(self) -> set[str] | None:
        """Return the names that the tests take from the module `solution`; None if they don't import it."""
        nodes = [node for one in self._all for node in one.nodes]
        froms = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module == "solution"]
        modules = [one for node in nodes if isinstance(node, ast.Import) for one in node.names]
        aliases = {one.asname or one.name for one in modules if one.name == "solution"}
        names = {
            one.attr for one in nodes if isinstance(one, ast.Attribute) and getattr(one.value, "id", "") in aliases
        }
        return names | {one.name for node in froms for one in node.names} - {"*"} if froms or aliases else None


def _walk(root: ast.AST, into_definitions: bool = True) -> Iterator[ast.AST]:
    """As ast.walk, but without constants, which are most of a large test."""
    nodes = [root]
    for node in nodes:
        yield node
        if into_definitions or node is root or not isinstance(node, DEFINITIONS):
            nodes += [one for one in ast.iter_child_nodes(node) if not isinstance(one, (ast.Constant, ast.Load))]


def _definitions(scope: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, DEFINITIONS):
            yield node
        elif isinstance(node, ast.stmt):
            yield from _definitions(node)


def _imports(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the imports that depend on no condition, except those of the program."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (f"import {one.name}" for one in node.names if one.name not in ("solution", "__main__"))
        elif isinstance(node, ast.ImportFrom):
            yield from [ast.unparse(node)] * (node.module not in ("solution", "__main__"))
        elif isinstance(node, (ast.Assign, ast.Expr)) and _callee(node.value) == "importorskip":
            named = next(iter(getattr(node.value, "args", ())), None)
            yield from (
                [f"import {named.value!s}"] if isinstance(named, ast.Constant) and named.value != "solution" else []
            )
        elif isinstance(node, (*DEFINITIONS, ast.For)) or _is_main(node):
            yield from _imports(getattr(node, "body", ()))


def _skips(tree: ast.Module) -> set[ast.AST]:
    """Return the uses of pytest's and unittest's ways to skip, but not of other things with such a name."""
    nodes, frameworks = [*_walk(tree)], ("pytest", "unittest")
    roots = set(frameworks)
    for node in nodes:
        for one in node.names if isinstance(node, (ast.Import, ast.ImportFrom)) else ():
            if (getattr(node, "module", None) or one.name).partition(".")[0] in frameworks:
                roots |= {"mark", *SKIPS} if one.name == "*" else {one.asname or one.name}
    paths = {node: ast.unparse(node).split(".") for node in nodes if isinstance(node, (ast.Name, ast.Attribute))}
    return {node for node, path in paths.items() if path[0] in roots and path[-1] in SKIPS or path[1:] == ["skipTest"]}


def _optional(scope: ast.Module | ast.ClassDef, skips: set[ast.AST], inherited: bool = False) -> Iterator[str]:
    """Yield the tests whose own code, or the code that they share, speaks of skipping."""
    shared = [node for node in scope.body if not _is_named_test(node) and not isinstance(node, ast.ClassDef)]
    shared += map(ast.Expr, getattr(scope, "decorator_list", ()))
    inherited |= any(skips.intersection(_Statement(node).nodes) for node in shared)
    for node in _definitions(scope):
        if isinstance(node, ast.ClassDef):
            yield from _optional(node, skips, inherited)
        elif inherited or skips.intersection(_Statement(node).nodes):
            yield from (node.name, f"{node.name}_line_{node.lineno}")


def _is_named_test(node: ast.AST) -> bool:
    return isinstance(node, FUNCTIONS) and node.name.startswith("test")


def _is_main(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def _callee(node: ast.AST) -> str | None:
    return getattr(node.func, "id", getattr(node.func, "attr", None)) if isinstance(node, ast.Call) else None
