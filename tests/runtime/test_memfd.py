"""megarl runs on Pythons that are built against an old C library, such as conda-forge's."""

import os
import re
from pathlib import Path

import megarl
from megarl.rollout.weight_sync.transfer import SharedMemory, map_file
from megarl.runtime.memfd import memfd_create

# What conda-forge's Python lacks of a current build's os, signal, fcntl and mmap.
OPTIONAL = (
    r"\bos\.(memfd_create|pidfd_open|copy_file_range)\(|\bos\.(MFD_|RWF_|P_PIDFD)|pidfd_send_signal|fcntl\.F_\w*SEAL"
    r"|MADV_FREE"
)


def test_shared_memory_needs_no_memfd_create_of_python(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    memory = SharedMemory()
    memory.grow(8)
    memory.data[:] = 7
    assert map_file(memory.path, 8).tolist() == [7] * 8
    memory.close()


def test_child_processes_do_not_keep_the_memory_alive():
    descriptor = memfd_create("test")
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_no_optional_part_of_the_standard_library_is_used():
    files = Path(megarl.__file__).parent.rglob("*.py")
    assert [file.name for file in files if re.search(OPTIONAL, file.read_text())] == []
