"""A cluster for tests: hosts in namespaces of their own, joined by a bridge, with no route out. Needs root.

Hosts differ as real ones do: in their name, which they resolve to 127.0.1.1 as Debian does; in their variables, process
ids, temporary folders and /dev/shm; and in their file locks, which hold only within a host. They share `shared`.
"""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from waiting import wait_until

ROOT = Path(__file__).parents[2]
NEEDS = pytest.mark.needs("ip", "unshare", "nsenter", "cc", root=True)
# A test that has built a mesh in its own process leaves the interfaces set to loopback.
OF_A_LAUNCHER = re.compile("NNODES|NODE_RANK|NPROC_PER_NODE|MASTER_.*|RANK|WORLD_SIZE|SLURM_.*|.*_SOCKET_IFNAME")
INIT = "while :; do sleep 3600 & wait; done"  # reaps orphans


class Cluster:
    """Use as a context manager; everything on its hosts ends with it."""

    def __init__(self, folder, hosts):
        self.folder, self.shared, self.hosts = folder, folder / "shared", range(hosts)
        self.slow_writes = folder / "slow_writes"  # while this file exists
        self._inits, self._started = {}, []

    def __enter__(self):
        self.shared.mkdir(parents=True)
        source = Path(__file__).with_name("node_local.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self.folder / "node_local.so", source, "-ldl"], check=True)
        (self.folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        try:
            self._boot("switch")
            self._run("switch", "ip link add name bridge up type bridge")
            for host in self.hosts:
                self._add(host)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for init in self._inits.values():  # the kernel kills the rest of its namespace
            with suppress(psutil.Error):
                init.kill()
        for process in self._started:
            process.kill()
            process.wait()

    @staticmethod
    def address(host):
        return f"10.200.0.{host + 1}"

    def start(self, host, *command, log=None, **variables):
        """Start a process in `shared`; its output is in its attribute `log`. Signal it through `processes`."""
        inherited = {name: value for name, value in os.environ.items() if not OF_A_LAUNCHER.fullmatch(name)}
        own = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "LD_PRELOAD": self.folder / "node_local.so",
            "TMPDIR": f"/dev/shm/tmp{host}",
            "TEST_HOST": host,
            "TEST_SHARED": self.shared,
            "TEST_SLOW_WRITES": self.slow_writes,
            "MEGARL_TEST_FORKS": 0,
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": 1,
        }
        environment = inherited | {name: str(value) for name, value in (own | variables).items()}
        log = self.folder / (log or f"{len(self._started)}_on_{host}.log")
        with log.open("a") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen([*self._on(host), *map(str, command)], env=environment, **streams)
        process.log = log
        self._started.append(process)
        return process

    def launch(self, host, *arguments, nodes=2, **variables):
        """Start launch/torchrun.sh with one rank. The hosts beyond `nodes` are spares."""
        job = {"NNODES": nodes, "SPARE_NODES": len(self.hosts) - nodes, "NODE_RANK": host, "MASTER_ADDR": "node0"}
        return self.start(host, ROOT / "launch/torchrun.sh", *arguments, log=f"node{host}.log", **job | variables)

    def processes(self, host, **variables):
        """Those on a host that have these variables."""
        found, own = [], os.readlink(f"/proc/{self._inits[host].pid}/ns/pid")
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                is_there = os.readlink(f"/proc/{process.pid}/ns/pid") == own
                environment = process.environ() if is_there else {}
                if "TEST_HOST" in environment and all(environment.get(k) == str(v) for k, v in variables.items()):
                    found.append(process)
        return found

    def cut(self, host):
        """Drop what the host sends and gets. Its own interface stays up, and no socket is closed."""
        self._run("switch", f"ip link set port{host} nomaster")

    def reconnect(self, host):
        self._run("switch", f"ip link set port{host} master bridge")

    def power_off(self, host):
        self.cut(host)
        self._inits[host].kill()

    def _add(self, host):
        self._boot(host)
        names = [f"{'127.0.1.1' if other == host else self.address(other)} node{other}" for other in self.hosts]
        (hosts := self.folder / f"hosts{host}").write_text("\n".join(["127.0.0.1 localhost", *names, ""]))
        link = (
            f"ip link add name port{host} up master bridge type veth peer name eth{host} netns {self._inits[host].pid}"
        )
        subprocess.run(["nsenter", f"--target={self._inits['switch'].pid}", "--net", *link.split()], check=True)
        self._run(
            host,
            f"hostname node{host} && mount --bind {hosts} /etc/hosts"
            f" && mount --bind {self.folder}/nsswitch.conf /etc/nsswitch.conf"
            f" && mount -t tmpfs none /dev/shm && mkdir /dev/shm/tmp{host}"
            f" && ip addr add {self.address(host)}/24 dev eth{host} && ip link set eth{host} up && ip link set lo up",
        )

    def _boot(self, name):
        namespaces = ["--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        command = ["setpriv", "--pdeathsig=KILL", "unshare", *namespaces, "bash", "-c", INIT]
        self._started.append(outer := subprocess.Popen(command))
        wait_until(lambda: len(psutil.Process(outer.pid).children(recursive=True)) > 1)  # then it has mounted /proc
        (self._inits[name],) = psutil.Process(outer.pid).children()

    def _on(self, name):
        return [
            "nsenter",
            f"--target={self._inits[name].pid}",
            "--net",
            "--uts",
            "--mount",
            "--pid",
            f"--wd={self.shared}",
        ]

    def _run(self, name, script):
        subprocess.run([*self._on(name), "sh", "-c", script], check=True)
