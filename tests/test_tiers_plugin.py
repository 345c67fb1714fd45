"""`make test` and `make test-ci` together run each test that isn't marked `full` once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parent / "support"
TESTS = """
import pytest
@pytest.mark.parametrize("case", ["x", "x y"])
def test_one(case): ...
def test_one_more(): ...
@pytest.mark.full
def test_slow(): ...
"""


def test_every_entry_of_the_quick_list_names_a_test(pytestconfig):
    if not hasattr(pytestconfig, "not_found"):
        pytest.skip("only a run of a whole tier collects them")
    assert pytestconfig.not_found == []


@pytest.mark.processes
def test_the_tiers_divide_the_tests(tmp_path):
    listed = "tests/a  # a folder\ntests/test_b.py::test_one\n\ntests/test_c.py::test_one[x]\n"
    files = dict.fromkeys(("tests/a/test_a.py", "tests/ab/test_ab.py", "tests/test_b.py", "tests/test_c.py"), TESTS)
    files |= {"tests/quick.txt": listed, "pytest.ini": "[pytest]\ntestpaths = tests\nmarkers = full\n"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def collected(*arguments):
        command = [sys.executable, "-m", "pytest", "-q", "--co", "-ptiers_plugin", "-pno:cacheprovider", *arguments]
        variables = os.environ | {"PYTHONPATH": str(SUPPORT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
        return [line.rpartition("/")[2] for line in done.stdout.splitlines() if "::" in line]

    quick, rest = collected("--tier=quick"), collected("--tier=ci")
    assert sorted(quick + rest) == sorted(collected("-m", "not full")) and len(quick + rest) == 12
    assert quick[3:] == ["test_b.py::test_one[x]", "test_b.py::test_one[x y]", "test_c.py::test_one[x]"]
    assert len(collected("--tier=quick", "tests/ab")) == 3
