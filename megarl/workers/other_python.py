"""Runs a worker in the user's own interpreter: `PYTHON other_python.py MODULE FD`.

Of megarl's environment only this package becomes importable, and the workers of user code need nothing else.
"""

import importlib.util
import runpy
import sys
from pathlib import Path

OLDEST = (3, 11)


def main() -> None:
    if sys.version_info < OLDEST:
        sys.exit("megarl's workers need Python 3.11 or later")
    package = Path(__file__).resolve().parents[1]
    sys.path[:] = [place for place in sys.path if Path(place).resolve() != package / "workers"]
    spec = importlib.util.spec_from_file_location("megarl", package / "__init__.py")
    assert spec and spec.loader
    sys.modules["megarl"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules["megarl"])
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
