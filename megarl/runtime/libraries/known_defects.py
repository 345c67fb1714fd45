"""The known defects of libraries that megarl can't avoid by itself. megarl doctor and every start read this table."""

from __future__ import annotations

from typing import NamedTuple

from megarl.runtime.libraries.versions import package_versions, satisfies

SOUND_CUBLAS = "nvidia-cublas==13.8.2.12"  # tools/install_gpu.py installs it in place of the one that torch pins


class Defect(NamedTuple):
    package: str
    releases: tuple[str, ...]  # specifiers, of which any may match
    effect: str
    replacement: str
    is_silent: bool  # whether a run would go on, with wrong results
    oldest_gpu: int = 0  # major compute capability
    beside: tuple[str, str] | None = None  # another package that it takes, and a specifier of its releases

    @property
    def fix(self) -> str:
        return f"pip install --no-deps {self.replacement}"


DEFECTS = (
    Defect(
        "nvidia-cublas",
        ("<13.2",),
        "lacks a function without which Transformer Engine 2.21 and later don't load",
        SOUND_CUBLAS,
        is_silent=False,
        beside=("transformer-engine-cu13", ">=2.21"),
    ),
    # As vLLM's Dockerfile reports, an accumulating GEMM, which sums gradients, may be wrong while other kernels run.
    Defect(
        "nvidia-cublas",
        (">=12.8.3,<13.6.3", ">=13.7,<13.8.2"),
        "may give wrong gradients on Blackwell (cuBLAS bug 6854729)",
        SOUND_CUBLAS,
        is_silent=True,
        oldest_gpu=10,
    ),
)


def defects_here(gpu: int) -> list[tuple[Defect, str]]:
    """Return the defects of the installed packages, each with its release, on GPUs of this major compute capability."""

    def matching(package: str, *specifiers: str) -> str:
        version = package_versions([package]).get(package, "")
        return version if any(satisfies(version, specifier) for specifier in specifiers) else ""

    defects = []
    for defect in DEFECTS:
        version = matching(defect.package, *defect.releases)
        if version and gpu >= defect.oldest_gpu and (defect.beside is None or matching(*defect.beside)):
            defects.append((defect, version))
    return defects
