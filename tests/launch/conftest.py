"""What the launchers' tests share."""

import sys
from pathlib import Path

import pytest

FORKING = """
import os, sys
sys.path.append({support!r})
import forks
for name in ("PYTHON_EXEC", "PYTHONUTF8"):  # or it would take servers of its own
    os.environ.pop(name, None)
assert sys.argv[1] == "-u"
os.execv(sys.executable, forks.proxied([sys.executable, *sys.argv[2:]], os.environ))
"""


@pytest.fixture
def forked_ranks(tmp_path_factory, monkeypatch):
    """The ranks of a real torchrun come from the fork servers, and so do their engines."""
    python = tmp_path_factory.mktemp("forking") / "python"
    python.write_text(f"#!{sys.executable}" + FORKING.format(support=str(Path(__file__).parents[1] / "support")))
    python.chmod(0o755)
    monkeypatch.setenv("PYTHON_EXEC", str(python))
