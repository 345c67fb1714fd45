"""The memory and cores that this process may use, by its cgroup (v1 or v2) and its machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import psutil

GROUPS, OWN_GROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def memory_kills() -> int:
    """Count the processes that the kernel has killed for lack of memory: in this control group, else on the machine."""
    for file in _group_files("memory.events", "memory.oom_control"):
        if (count := _field(file, "oom_kill")) is not None:
            return count
    return _field(Path("/proc/vmstat"), "oom_kill") or 0


def memory_limit() -> int:
    """Return the bytes that this process and the others in its control group or machine may use together."""
    limits = [psutil.virtual_memory().total]
    for file in _group_files("memory.max", "memory.limit_in_bytes"):
        text = _read(file).strip()
        limits += [int(text)] if text.isdigit() else []  # or "max"
    return min(limits)


def memory_left() -> int:
    """Return how many bytes of the `memory_limit` are free, or only hold copies of files."""
    left = [psutil.virtual_memory().available]
    for file in _group_files("memory.max", "memory.limit_in_bytes"):
        limit = _read(file).strip()
        used = _read(file.with_name("memory.current")) or _read(file.with_name("memory.usage_in_bytes"))
        if limit.isdigit() and used:
            left.append(int(limit) - int(used) + (_field(file.with_name("memory.stat"), "inactive_file") or 0))
    return max(min(left), 0)


def cores() -> int:
    """Count the cores that this process and its children may use, at most the share of its control group."""
    counts = [len(os.sched_getaffinity(0))]
    for file in _group_files("cpu.max", "cpu.cfs_quota_us"):
        quota, _, period = _read(file).strip().partition(" ")
        period = period or _read(file.with_name("cpu.cfs_period_us")).strip()
        counts += [int(quota) // int(period)] if quota.isdigit() and period.isdigit() else []  # or "max", or -1
    return max(min(counts), 1)


def _group_files(version2: str, version1: str) -> Iterator[Path]:
    """Yield a file of this process's control group and of the groups around it, innermost first."""
    for line in _read(OWN_GROUPS).splitlines():
        _, controllers, name = line.split(":", 2)
        controller = version1.partition(".")[0]
        if controllers and controller not in controllers.split(","):
            continue
        root = GROUPS / controllers
        if not root.is_dir():  # cpu,cpuacct may be mounted as cpu, or in another order with a link
            root = GROUPS / controller
        for folder in (group := root / name.lstrip("/"), *group.parents):
            if folder.is_relative_to(root) and (file := folder / (version1 if controllers else version2)).exists():
                yield file


def _field(file: Path, name: str) -> int | None:
    """Return the number after `name` in a file of names and numbers."""
    fields = dict(line.split(maxsplit=1) for line in _read(file).splitlines() if " " in line)
    return int(fields[name]) if name in fields else None


def _read(file: Path) -> str:
    try:
        return file.read_text()
    except OSError:  # another kernel, or a container that hides it
        return ""
