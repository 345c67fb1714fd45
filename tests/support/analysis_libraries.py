"""MLflow and DuckDB, which `make libraries` installs apart from the environment."""

import sys
from pathlib import Path

import pytest

FOLDER = Path(sys.prefix, "analysis")


@pytest.fixture
def analysis(request, monkeypatch):
    """Put them on the path of this process."""
    if not (FOLDER / "mlflow").is_dir():
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs make libraries")
    monkeypatch.syspath_prepend(FOLDER)
