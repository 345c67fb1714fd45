"""A pytest plugin: run shards, longest files first; resume; record durations."""

import hashlib
import json
import subprocess
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from shards import DURATIONS, SHARDS, Durations, shard_of

STATE = "build/test-full"
GUESS = {"quick": 3, "full": 30}  # seconds of a test that starts processes, in a file without a recorded duration


def pytest_addoption(parser):
    add = parser.getgroup("shards").addoption
    add("--shards", metavar="A,B", help=f"run these and end with a table: all, or some of {', '.join(SHARDS)}")
    add("--resume", action="store_true", help=f"leave out what has passed on this tree, as recorded in {STATE}")
    add("--record-durations", action="store_true", help=f"write {DURATIONS} for the files and shards that pass whole")
    add("--until", type=float, metavar="TIME", help="skip the tests that would start after this Unix time")


def pytest_configure(config):
    config.pluginmanager.register(Run(config), "shards")


def tree_digest(root: Path) -> str:
    """Of the names and contents of all files that git doesn't ignore, but for the durations."""
    listed = subprocess.run(["git", "ls-files", "-zco", "--exclude-standard"], cwd=root, capture_output=True, text=True)
    if listed.returncode:
        raise pytest.UsageError(f"--resume needs a git clone; run `make test-full RESUME=no` ({listed.stderr.strip()})")
    digest = hashlib.sha256()
    for name in sorted(set(listed.stdout.split("\0")) - {DURATIONS}):
        if (root / name).is_file():
            digest.update(name.encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:16]


def read_passed(state: Path) -> dict[str, float]:
    """Test -> seconds. A line that an interruption has cut off is dropped."""
    text = state.read_text() if state.exists() else ""
    state.parent.mkdir(parents=True, exist_ok=True)
    state.write_text(whole := text[: text.rfind("\n") + 1])
    return dict(map(json.loads, whole.splitlines()))


def file_of(test: str) -> str:
    return test.partition("::")[0]


class Run:
    """Workers select and order the tests. The controller, which gets all reports, keeps the results."""

    def __init__(self, config):
        self.config, self.option, self.root = config, config.option, config.rootpath
        self.is_worker = hasattr(config, "workerinput")
        self.shards = list(SHARDS) if self.option.shards in (None, "all") else self.option.shards.split(",")
        if unknown := [name for name in self.shards if name not in SHARDS]:
            raise pytest.UsageError(f"no shard is named {unknown[0]!r}; expected all, or some of {', '.join(SHARDS)}")
        self.earlier = config.workerinput["passed"] if self.is_worker else {}
        if self.option.resume and not self.is_worker:
            self.state = self.root / STATE / f"{tree_digest(self.root)}.jsonl"
            self.earlier = read_passed(self.state)
        self.collected = {}  # test -> "quick" or "full", before -m and -k
        self.selected = []  # after them, with those that passed earlier
        self.outcomes, self.seconds = {}, Counter()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["passed"] = self.earlier

    def pytest_ignore_collect(self, collection_path):
        if collection_path.is_file() and collection_path.is_relative_to(self.root):
            return shard_of(collection_path.relative_to(self.root).as_posix()) not in self.shards or None

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items):
        every = list(items)
        yield
        self.collected = {item.nodeid: "full" if item.get_closest_marker("full") else "quick" for item in every}
        self.selected = [item.nodeid for item in items]
        items[:] = [item for item in items if item.nodeid not in self.earlier]
        recorded, parts = Durations.read(self.root), defaultdict(dict)
        for item in items:
            file, kind = file_of(item.nodeid), self.collected[item.nodeid]
            guess = GUESS[kind] if item.get_closest_marker("processes") else 0
            parts[file][kind] = getattr(recorded, kind).get(file, guess + parts[file].get(kind, 0))
        items.sort(key=lambda item: -sum(parts[file_of(item.nodeid)].values()))
        if self.is_worker:
            self.config.workeroutput["tests"] = self.collected, self.selected

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self.collected, self.selected = getattr(node, "workeroutput", {}).get("tests", (self.collected, self.selected))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        if self.option.until and time.time() > self.option.until:
            pytest.skip("the time of --until is over")

    def pytest_collectreport(self, report):
        if report.failed:
            self.outcomes[report.nodeid] = "failed"

    def pytest_runtest_logreport(self, report):
        test = report.nodeid
        self.seconds[test] += report.duration
        if report.failed or report.skipped or report.when == "call":
            self.outcomes[test] = "failed" if self.outcomes.get(test) == "failed" else report.outcome
        if report.when == "teardown" and self.outcomes.get(test) == "passed" and hasattr(self, "state"):
            with self.state.open("a") as state:
                print(json.dumps([test, round(self.seconds[test], 3)]), file=state)

    def results(self) -> dict[str, tuple[str, float]]:
        """Test -> its outcome and seconds."""
        results = {test: ("not run", 0.0) for test in self.selected}
        results |= {test: ("passed earlier", self.earlier[test]) for test in results if test in self.earlier}
        return results | {test: (outcome, self.seconds[test]) for test, outcome in self.outcomes.items()}

    def pytest_sessionfinish(self, session):
        if self.is_worker:
            return
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.selected:  # all have passed earlier
            session.exitstatus = pytest.ExitCode.OK
        if self.option.record_durations and not self.option.until and not any("::" in arg for arg in self.config.args):
            self.record()

    def record(self) -> None:
        recorded, results = Durations.read(self.root), self.results()
        good = {test: seconds for test, (outcome, seconds) in results.items() if outcome not in ("failed", "not run")}
        parts = defaultdict(list)
        for test, kind in self.collected.items():
            parts[kind, file_of(test)].append(test)
        for (kind, file), tests in parts.items():
            if all(test in good for test in tests):
                getattr(recorded, kind)[file] = round(sum(good[test] for test in tests))
        for kind in ("quick", "full"):
            files, seen = getattr(recorded, kind), {file for _, file in parts}
            for file in [file for file in files if (kind, file) not in parts]:
                if file in seen or not (self.root / file).exists():
                    del files[file]
        has_all_files = self.config.args_source == pytest.Config.ArgsSource.TESTPATHS
        for name in self.shards:
            tests = [test for test in self.collected if shard_of(test) == name]
            if any(outcome == "failed" and shard_of(test) == name for test, outcome in self.outcomes.items()):
                recorded.shards.pop(name, None)
            elif has_all_files and tests and all(test in good for test in tests):
                recorded.shards[name] = round(sum(good[test] for test in tests if self.collected[test] == "full"))
        recorded.write(self.root)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter):
        yield
        if not self.option.shards:
            return
        counts, seconds = defaultdict(Counter), Counter()
        for test, (outcome, taken) in self.results().items():
            counts[shard_of(test)][outcome] += 1
            seconds[shard_of(test)] += taken
        columns = ("passed", "passed earlier", "failed", "skipped", "not run")
        rows = [("shard", *columns, "worker minutes")]
        rows += [(name, *(counts[name][of] for of in columns), f"{seconds[name] / 60:.1f}") for name in self.shards]
        terminalreporter.section("shards")
        for name, *cells in rows:
            cells = [f"{cell:>{len(title) + 3}}" for cell, title in zip(cells, rows[0][1:], strict=True)]
            terminalreporter.line(f"{name:10}{''.join(cells)}")

    def pytest_unconfigure(self):
        """pytest's closing line counts only this run."""
        counts = Counter(outcome for outcome, _ in self.results().values())
        if (earlier := counts["passed earlier"]) and not self.is_worker:
            left = f", {counts['not run']} not run" if counts["not run"] else ""
            print(f"{counts['passed'] + earlier} passed, {counts['failed']} failed{left} ({earlier} in earlier runs)")
