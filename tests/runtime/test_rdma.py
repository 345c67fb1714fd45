"""megarl doctor warns wherever NCCL would fall back from RDMA to TCP."""

import math
import os
import shutil
import subprocess
import sys

import pytest

from megarl.commands import doctor_parts
from megarl.runtime.distributed import rdma
from megarl.runtime.processes import python_path

# Two adapters, of which only the second opens, as in a container that was given one.
VERBS = """
static const char *devices[] = {"mlx5_0", "mlx5_1", 0};
const char **ibv_get_device_list(int *count) { *count = 2; return devices; }
const char *ibv_get_device_name(const char *device) { return device; }
const void *ibv_open_device(const char *device) { return device == devices[1] ? device : 0; }
int ibv_close_device(const void *context) { return 0; }
void ibv_free_device_list(const char **list) {}
"""


@pytest.fixture
def node(monkeypatch, tmp_path):
    """Make a node with these adapters, name -> state of its port; all else is as RDMA needs it."""

    def make(adapters, driver="mlx5_core"):
        for name, state in adapters.items():
            (tmp_path / name / "ports/1").mkdir(parents=True)
            (tmp_path / name / "ports/1/state").write_text(state + "\n")
            (tmp_path / name / "device").mkdir()
            (tmp_path / name / "device/driver").symlink_to(f"/sys/bus/pci/drivers/{driver}")
        monkeypatch.setattr(doctor_parts, "verbs_devices", lambda: list(adapters))

    for name in ("NCCL_NET", "NCCL_IB_DISABLE", "NCCL_IB_HCA"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("NCCL_NET_PLUGIN", "none")
    monkeypatch.setattr(doctor_parts, "ADAPTERS", tmp_path)
    monkeypatch.setattr(doctor_parts, "pinnable_bytes", lambda: math.inf)
    return make


def why_tcp():
    finding = doctor_parts.between_nodes()
    assert finding.verdict == "warning" and finding.message.startswith("NCCL would use TCP") and finding.fix
    return finding.message.partition(": ")[2]


def test_active_adapters_are_named(node):
    node({"mlx5_0": "4: ACTIVE", "mlx5_1": "1: DOWN", "mlx5_2": "4: ACTIVE"})
    assert doctor_parts.between_nodes() == doctor_parts.Finding("RDMA on mlx5_0, mlx5_2")


def test_without_an_adapter_or_an_active_port_it_is_tcp(node):
    assert why_tcp() == "there is no RDMA adapter"
    node({"mlx5_0": "1: DOWN"})
    assert why_tcp() == "no RDMA port is active"


@pytest.mark.parametrize(("name", "value"), [("NCCL_NET", "Socket"), ("NCCL_IB_DISABLE", "1"), ("NCCL_IB_HCA", "ibp")])
def test_a_variable_that_turns_rdma_off_is_named(node, monkeypatch, name, value):
    node({"mlx5_0": "4: ACTIVE"})
    monkeypatch.setenv(name, value)
    assert why_tcp().startswith(name)


def test_a_container_without_the_library_or_the_devices_uses_tcp(node, monkeypatch):
    node({"mlx5_0": "4: ACTIVE"})
    monkeypatch.setattr(doctor_parts, "verbs_devices", lambda: rdma.ctypes.CDLL("libibverbs-absent.so.1"))
    assert why_tcp() == "libibverbs.so.1 is missing"
    monkeypatch.setattr(doctor_parts, "verbs_devices", list)
    assert why_tcp() == "libibverbs can open no adapter"


def test_efa_needs_its_plugin(node, monkeypatch):
    node({"rdmap1": "4: ACTIVE"}, driver="efa")
    assert why_tcp() == "EFA needs an NCCL plugin"
    monkeypatch.setenv("NCCL_NET_PLUGIN", "absent,libm.so.6")  # any library that loads
    assert doctor_parts.between_nodes() == doctor_parts.Finding("RDMA on rdmap1, with NCCL's plugin libm.so.6")


def test_too_little_pinned_memory_is_a_warning(node, monkeypatch):
    node({"mlx5_0": "4: ACTIVE"})
    monkeypatch.setattr(doctor_parts, "pinnable_bytes", lambda: 8 * 2**20)
    assert "only 8 MiB" in doctor_parts.between_nodes().message and "memlock" in doctor_parts.between_nodes().fix


@pytest.mark.parametrize(
    ("value", "selected"),
    [
        ("", ["mlx5_1", "mlx5_10", "ibp0"]),
        ("mlx5_1", ["mlx5_1", "mlx5_10"]),
        ("=mlx5_1:1,ibp0:2", ["mlx5_1"]),
        ("^mlx5", ["ibp0"]),
        ("^=mlx5_1", ["mlx5_10", "ibp0"]),
    ],
)
def test_adapters_are_selected_as_nccl_does(monkeypatch, value, selected):
    monkeypatch.setenv("NCCL_IB_HCA", value)
    assert [name for name in ("mlx5_1", "mlx5_10", "ibp0") if rdma.is_selected(name, "1")] == selected


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_only_adapters_that_libibverbs_opens_count(tmp_path):
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", tmp_path / "libibverbs.so.1"]
    subprocess.run(command, input=VERBS, text=True, check=True)
    command = [
        sys.executable,
        "-c",
        "from megarl.runtime.distributed.rdma import verbs_devices; print(verbs_devices())",
    ]
    environment = os.environ | python_path() | {"LD_LIBRARY_PATH": str(tmp_path)}
    assert subprocess.run(command, env=environment, capture_output=True, text=True).stdout == "['mlx5_1']\n"
