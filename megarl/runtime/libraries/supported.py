"""Refuse, in one line and before it is imported, a library with which megarl can't work; warn of an untested one."""

from __future__ import annotations

from collections.abc import Iterable

from megarl.runtime.libraries.patch_targets import TARGETS
from megarl.runtime.libraries.patches import expect, folder_of
from megarl.runtime.libraries.versions import LIBRARIES, described, imported_version, installation, satisfies
from megarl.types import UserError

COMMON = ("torch", "transformers")
LEARNER, ENGINES = (*COMMON, "megatron-core"), (*COMMON, "vllm")


def check_libraries(*names: str) -> None:
    """Raise UserError if one of these keys of LIBRARIES is missing, of a release that can't work, or has changed what
    every run patches."""
    for name in names:
        library = LIBRARIES[name]
        if not folder_of(library.package):
            raise UserError(f"{name} isn't installed; {installation(name)}")
        if not satisfies(imported_version(name), library.works):
            raise UserError(f"{described(name)} is not supported: megarl needs {library.works}; {installation(name)}")
        expect(*(key for key, target in TARGETS.items() if target.library == name and target.always))


def untested(names: Iterable[str]) -> list[str]:
    """Return those of these keys of LIBRARIES whose release is neither stack's, nor a later patch release of it."""
    return [name for name in names if not _is_tested(name)]


def _is_tested(name: str) -> bool:
    library = LIBRARIES[name]
    return any(satisfies(imported_version(name), f"~={release}") for release in (library.locked, library.current))
