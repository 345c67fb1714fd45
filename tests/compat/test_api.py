"""Programs keep working: nothing in api.txt may go or change, and the old import paths lead to today's modules."""

import importlib
import importlib.util
import runpy
import subprocess
import sys

import pytest
from api_snapshot import SNAPSHOT, breaks, describe, documented, incompatible

from megarl._compat.paths import MOVED, RESTORED
from megarl.config.sections import RunConfig

pytestmark = pytest.mark.slow


def test_everything_in_the_snapshot_is_still_offered():
    assert breaks(SNAPSHOT.read_text().splitlines()) == []


def test_a_removed_argument_key_or_flag_is_a_break(monkeypatch):
    def gae(rewards, values): ...

    monkeypatch.setattr("megarl.algorithms.gae", gae)
    fields = {key: field for key, field in RunConfig.model_fields.items() if key != "seed"}
    monkeypatch.setattr(RunConfig, "__pydantic_fields__", fields)  # undoing a delitem would reorder the keys
    found = breaks([*SNAPSHOT.read_text().splitlines(), "flag megarl train --fast False"])
    assert "megarl.algorithms:gae: Parameter was removed: mask" in found
    assert {"gone or changed: key run.seed", "gone or changed: flag megarl train --fast False"} <= set(found)


@pytest.mark.parametrize(
    ("now", "is_break"),
    [
        ("(a, b=1, *, c=2, d=3)", False),
        ("(a=0, b=1, c=2)", False),
        ("(a, *, c=2)", True),
        ("(a, b=5, *, c=2)", True),
        ("(a, b, *, c=2)", True),
        ("(a, x=0, b=1, *, c=2)", True),
        ("(a, *, b=1, c=2)", True),
        ("(a, b=1, *, c=2, d)", True),
        ("", True),
    ],
)
def test_which_changes_of_a_signature_are_breaks(now, is_break):
    assert bool(incompatible("name m:f(a, b=1, *, c=2)", f"name m:f{now}")) == is_break


def test_every_documented_and_restored_name_exists():
    names = [*documented(), *(f"{module}:{name}" for module in RESTORED for name in RESTORED[module])]
    assert [name for name in names if not any(describe(name))] == []


@pytest.mark.parametrize("old", MOVED)
def test_an_old_path_is_todays_module_and_runs_its_code(old):
    if "vllm" not in old and not old.endswith((".worker", ".ray")):  # these take seconds to import
        assert importlib.import_module(old) is importlib.import_module(MOVED[old])
        sys.modules.pop(old)  # as in a new process
    today = importlib.util.find_spec(MOVED[old])
    if today.submodule_search_locations is None:
        assert runpy._get_module_details(old)[2].co_filename == today.origin  # what `python -m` runs


@pytest.mark.full
@pytest.mark.processes
def test_every_old_path_imports_in_a_new_process_and_a_program_runs_by_its_old_path():
    subprocess.run([sys.executable, "-c", f"import {', '.join([*MOVED, *RESTORED])}"], check=True)
    done = subprocess.run([sys.executable, "-m", "megarl.rewards.layout"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_an_unknown_name_of_a_module_with_restored_ones_is_still_an_error():
    with pytest.raises(ImportError, match="cannot import name 'Batches' from 'megarl.types'"):
        from megarl.types import Batches  # noqa: F401
