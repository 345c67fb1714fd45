"""The command megarl, also `python -m megarl`. megarl doctor works even if a package can't be imported."""

import os
import sys

from megarl.runtime.fork.startup import restart_to_fork
from megarl.runtime.imports import importing
from megarl.runtime.libraries.versions import version_line


def _use_utf8() -> None:
    """In a locale of another encoding, start again in Python's UTF-8 mode, which all children inherit. Models' files
    and those of torch are UTF-8 wherever they are read; the terminal keeps its encoding."""
    if sys.getfilesystemencoding() != "utf-8" and "utf8" not in sys._xoptions:
        variables = os.environ | {"PYTHONUTF8": "1", "PYTHONIOENCODING": getattr(sys.stdout, "encoding", "")}
        os.execve(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]], variables)


def main() -> None:
    if sys.argv[1:] == ["--version"]:  # even if a library is broken
        return print(version_line())
    _use_utf8()
    try:
        if sys.argv[1:2] in (["train"], ["sft"], ["dpo"], ["eval"], ["rehearse"]):
            restart_to_fork()
        with importing():
            from megarl import cli
    except (ImportError, OSError) as error:  # OSError: a shared library
        if sys.argv[1:2] != ["doctor"]:
            sys.exit(f"megarl: error: {error}; `megarl doctor` says what is wrong here")
        from megarl.commands.doctor import doctor

        sys.exit(not doctor(None, [], "--json" in sys.argv))
    try:
        cli.main()
    except cli.Failed as failed:
        os._exit(int(failed.code or 1))


if __name__ == "__main__":
    main()
