"""Runs first in each process of a trial: it lists the file operations in the run folder, or fails them with EIO.

A place is an operation with the innermost two functions of megarl that have called it. STORAGE_FAULT is JSON:
`run` and `notes` are folders; `places` fail once each, and then everything fails for `seconds`.
"""

import builtins
import errno
import io
import json
import os
import sys
import time
import zlib
from pathlib import Path

import safetensors.torch

from megarl.runtime.storage import io_errors

FAULT = json.loads(os.environ["STORAGE_FAULT"])
RUN, NOTES, PLACES = FAULT["run"], FAULT["notes"], {*FAULT["places"]}
EVENTS = ("open", "os.rename", "os.mkdir", "os.remove", "os.rmdir", "os.listdir", "os.scandir", "os.link", "os.chmod")
POLICY = ("runtime/storage/io_errors.py", "runtime/storage/guarded_folders.py")
real_open, real_stat, seen = io.open, os.stat, set()
io_errors.RETRY_SECONDS, io_errors.FIRST_PAUSE_SECONDS = FAULT["retry_seconds"], 0.01


def caller():
    frame, names = sys._getframe(), []
    while frame and len(names) < 2:
        file, name = frame.f_code.co_filename.partition("/megarl/")[2], frame.f_code.co_qualname.partition(".<")[0]
        if file and not file.endswith(POLICY) and f"{file}:{name}" not in names:
            names.append(f"{file}:{name}")
        frame = frame.f_back
    return " < ".join(names)


def is_first(name, text=""):
    """Whether no process of the trial has noted this yet."""
    try:
        with real_open(f"{NOTES}/{name}", "x") as file:
            file.write(text)
    except FileExistsError:
        return False
    return True


def is_outage():
    try:
        return time.time() - real_stat(f"{NOTES}/outage").st_mtime < FAULT["seconds"]
    except FileNotFoundError:
        return False


def operate(operation, path):
    if isinstance(path, int):
        path = os.readlink(f"/proc/self/fd/{path}")
    if not isinstance(path, str | os.PathLike) or not Path(os.path.abspath(path)).is_relative_to(RUN):
        return
    fails = FAULT["seconds"] and is_outage()
    if (place := f"{operation} in {caller()}") not in seen:
        seen.add(place)
        if is_first(f"place_{zlib.crc32(place.encode())}", place) and place in PLACES:
            fails = is_first("outage") or True
    if fails:
        raise OSError(errno.EIO, os.strerror(errno.EIO), *([] if operation in ("read", "write") else [os.fspath(path)]))


def failing(function, operation, position=0):
    def call(*arguments, **options):
        if "dir_fd" not in options:
            operate(operation, arguments[position])
        return function(*arguments, **options)

    for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        capable.update([call] if function in capable else [])
    return call


class FailingFile(io.FileIO):
    def readinto(self, buffer):
        operate("read", self.name)
        return super().readinto(buffer)

    def readall(self):
        operate("read", self.name)
        return super().readall()

    def write(self, data):
        operate("write", self.name)
        return super().write(data)


def opening(file, mode="r", buffering=-1, encoding=None, errors=None, newline=None, **options):
    if options or not isinstance(file, str | Path) or not Path(os.path.abspath(file)).is_relative_to(RUN):
        return real_open(file, mode, buffering, encoding, errors, newline, **options)
    raw = FailingFile(os.fspath(file), mode.replace("t", ""))
    if buffering == 0:
        return raw
    buffered = (io.BufferedRandom if "+" in mode else io.BufferedReader if "r" in mode else io.BufferedWriter)(raw)
    return buffered if "b" in mode else io.TextIOWrapper(buffered, io.text_encoding(encoding), errors, newline)


sys.addaudithook(
    lambda event, arguments: (
        operate(event, arguments[0]) if event in EVENTS and not isinstance(arguments[0], int) else None
    )
)
io.open = builtins.open = opening
os.stat, os.lstat, os.fsync = (failing(getattr(os, name), name) for name in ("stat", "lstat", "fsync"))
os.statvfs = failing(os.statvfs, "statvfs")
safetensors.torch.serialize_file = failing(safetensors.torch.serialize_file, "write", 1)
