"""Record the commit in wheels and source distributions. Everything else is in pyproject.toml."""

import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

sys.path.insert(0, str(Path(__file__).parent))
from megarl.runtime.libraries.versions import COMMIT, recorded_versions  # noqa: E402  needs only the standard library


def _stamp(tree: str) -> None:
    file = Path(tree, "megarl/COMMIT")
    if file.exists():  # an editable install copies nothing
        file.unlink()  # it may be a hard link to the checkout's
        file.write_text(recorded_versions().get(COMMIT, "") + "\n")


class _Build(build_py):
    def run(self) -> None:
        super().run()
        _stamp(self.build_lib)


class _Source(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        _stamp(base_dir)


setup(cmdclass={"build_py": _Build, "sdist": _Source})
