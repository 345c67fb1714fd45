"""A pytest plugin: divide the tests that aren't marked `full` between `make test` and `make test-ci`, and choose
those of `make test-current`."""

import sys
from pathlib import Path

import pytest

QUICK, CURRENT = "tests/quick.txt", "tests/current.txt"


def quick_tests(root: Path, file: str = QUICK) -> list[str]:
    """Folders, files, test functions and single cases."""
    return [entry for line in (root / file).read_text().splitlines() if (entry := line.partition("#")[0].strip())]


def includes(entry: str, test: str) -> bool:
    return test == entry or test.startswith((f"{entry}/", f"{entry}::", f"{entry}["))


def pytest_addoption(parser):
    text = f"the tests in {QUICK}, or the others, without `full`; or those in {CURRENT}"
    parser.addoption("--tier", choices=("quick", "ci", "current"), help=text)


def pytest_configure(config):
    if config.option.tier:
        config.pluginmanager.register(Tier(config), "tier")


def pytest_collection_modifyitems(config, items):
    """Tests that are marked `current` need both stacks, and run only on the current one."""
    if Path(sys.prefix).name != ".venv-current":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("current")])
        items[:] = [item for item in items if not item.get_closest_marker("current")]


class Tier:
    """Files that are named on the command line run whole, in either tier."""

    def __init__(self, config):
        self.root, self.is_quick = config.rootpath, config.option.tier != "ci"  # whether it runs the listed tests
        self.is_current = config.option.tier == "current"
        self.entries = quick_tests(self.root, CURRENT if self.is_current else QUICK)
        self.has_all_files = config.args_source == pytest.Config.ArgsSource.TESTPATHS

    def pytest_ignore_collect(self, collection_path):
        """Importing the other files would take a tenth of the quick tier's time."""
        if self.is_quick and self.has_all_files and collection_path.is_file():
            file = collection_path.relative_to(self.root).as_posix()
            return not any(includes(entry.partition("::")[0], file) for entry in self.entries) or None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        named = self.entries if self.is_current else ()
        by_name = {item for item in items if {item.nodeid, item.nodeid.partition("[")[0]} & {*named}}
        kept = [item for item in items if not item.get_closest_marker("full") or item in by_name]
        if self.has_all_files:
            listed = {item: [entry for entry in self.entries if includes(entry, item.nodeid)] for item in kept}
            found = {entry for entries in listed.values() for entry in entries}
            config.not_found = [entry for entry in self.entries if entry not in found]  # test_tiers.py checks it
            kept = [item for item in kept if bool(listed[item]) == self.is_quick]
        left_out = set(items) - set(kept)
        config.hook.pytest_deselected(items=[item for item in items if item in left_out])
        items[:] = kept
