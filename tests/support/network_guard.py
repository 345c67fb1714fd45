"""Refuse and record a Python process's attempts to contact anything but this machine and the tests' own hosts.

`install` puts a .pth file into an environment. Each of its Python processes that inherits the variable GUARD then runs
this file as it starts, whatever its PYTHONPATH. The audit hook raises before the system call, so nothing is sent.
Native code raises no audit event, and is not seen; nor is the lookup of a name that is passed straight to `connect`.
"""

import os
import sys

GUARD = "MEGARL_TEST_GUARD"  # this file
ATTEMPTS = "MEGARL_TEST_ATTEMPTS"  # the file that gets a line for each
MACHINE = "MEGARL_TEST_NETNS"  # pytest's network namespace; a process in another one is on a test host
DOWNLOADS = "MEGARL_TEST_DOWNLOADS"  # set if the running test may download models
TEST_HOSTS = "10.200.0.0/16"
HUB = (".huggingface.co", ".hf.co")
LOOKUPS = {"socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr", "socket.getnameinfo"}
EVENTS = LOOKUPS | {"socket.connect", "socket.sendto", "socket.sendmsg"}
START = f"import os; '{GUARD}' in os.environ and exec(open(os.environ['{GUARD}']).read(), dict(__name__='starting'))\n"


def install(site_packages):
    file = site_packages / "megarl_network_guard.pth"
    if not file.exists() or file.read_text() != START:
        (new := file.with_suffix(f".{os.getpid()}")).write_text(START)
        new.replace(file)


def variables(attempts):
    return {GUARD: __file__, ATTEMPTS: str(attempts), MACHINE: os.readlink("/proc/self/ns/net")}


def numeric(host):
    import ipaddress

    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_ours(host):
    """Whether a name or an address is this machine's or a test host's."""
    import ipaddress
    import socket

    if (address := numeric(host)) is None:
        with open("/etc/hosts") as hosts:
            rows = [line.partition("#")[0].lower().split() for line in hosts]
        known = [row[0] for row in rows if host in row[1:]]
        return all(map(is_ours, known)) if known else host in ("", "localhost", socket.gethostname().lower())
    if address.is_loopback or address.is_unspecified:
        return True
    if address in ipaddress.ip_network(TEST_HOSTS):
        return os.readlink("/proc/self/ns/net") != os.environ[MACHINE]
    return str(address) in own_addresses()


def own_addresses():
    """Of this machine's interfaces. The kernel sends what goes to them through loopback."""
    import ipaddress
    import re

    with open("/proc/net/fib_trie") as routes:
        found = re.findall(r"([\d.]+)\n\s+/32 host LOCAL", routes.read())
    if os.path.exists("/proc/net/if_inet6"):
        with open("/proc/net/if_inet6") as interfaces:
            found += [str(ipaddress.IPv6Address(int(line.split()[0], 16))) for line in interfaces]
    return found


class Guard:
    def __init__(self):
        self.hub_port = None  # once the hub has been looked up; its addresses differ from one lookup to the next

    def check(self, event, arguments):
        import socket

        target = arguments[0] if event in LOOKUPS else arguments[1]
        if event not in LOOKUPS and arguments[0].family not in (socket.AF_INET, socket.AF_INET6):
            return
        host, port = target[:2] if isinstance(target, tuple) else (target, None)
        host = os.fsdecode(host or "").lower().rstrip(".")
        if is_ours(host) or (event == "socket.getaddrinfo" and numeric(host)):
            return
        if DOWNLOADS in os.environ:
            if f".{host}".endswith(HUB):
                self.hub_port = 443
                return
            if port and port == self.hub_port:
                return
        # Neither of these is an attempt: .invalid never resolves, and connecting a UDP socket only looks up a route.
        if not (host.endswith(".invalid") or event == "socket.connect" and arguments[0].type == socket.SOCK_DGRAM):
            with open(os.environ[ATTEMPTS], "a") as attempts:
                program = " ".join(" ".join(sys.orig_argv[1:4]).split())[:200]
                attempts.write(f"{event} {host}{f':{port}' if port else ''} by `python {program}`\n")
        if numeric(host):
            raise OSError(101, f"Network is unreachable: tests may not contact {host}")
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def watch():
    def hook(event, arguments):
        if event in EVENTS and ATTEMPTS in os.environ:
            guard.check(event, arguments)

    guard = Guard()
    sys.addaudithook(hook)


if __name__ == "starting":
    watch()
