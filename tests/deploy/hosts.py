"""Runs commands much as a container engine would, using only Linux namespaces. Needs root.

Each host has its own IP address and a root file system that it cannot write, in which this machine's programs are
mounted instead of a container image. Host names come from a shared `/etc/hosts`.
"""

import ctypes
import itertools
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e.launcher import Launcher
from tests.http_client import fetch_status_and_body
from tests.waiting import WAIT_S

ROOT = Path(__file__).resolve().parents[2]
NEEDS_NAMESPACES = [
    pytest.mark.e2e,
    pytest.mark.needs("ip", "unshare", "nsenter", "chroot"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]
_CLONE_NEWNET = 0x40000000


class Host(Launcher):
    """Network and mount namespaces in which commands run as `user` (`UID:GID`) with the environment `env`."""

    def __init__(self, directory: Path, address: str, namespaces_pid: int, user: str) -> None:
        super().__init__(directory.with_suffix(".log"), f"{address}:2379")
        self.address = address
        self.interface = directory.name  # the bridge's end of the host's link
        self.env: dict[str, str] = {}
        self._enter = ("nsenter", f"--target={namespaces_pid}", "--net", "--mount", "chroot", f"--userspec={user}")
        self._directory = directory

    def start(self, command: Sequence[str]) -> None:
        """Start the host's main process."""
        self._spawn(self.inside(command), {})

    def run(self, *command: str) -> str:
        """Run a command to its end and return its output, or raise `CalledProcessError`."""
        return subprocess.check_output(self.inside(command), text=True, timeout=2 * WAIT_S)

    def unplug(self) -> None:
        """Leave the network, so that packets to this address go unanswered."""
        subprocess.run(["ip", "link", "set", self.interface, "down"], check=True)

    def http_get(self, port: int, path: str) -> str:
        """Return the status code and body of a GET request, or an empty string if nothing answers."""
        return fetch_status_and_body(f"http://{self.address}:{port}{path}")

    def inside(self, command: Sequence[str]) -> list[str]:
        """Return a command line that runs `command` on this host."""
        # KV_TIMEOUT is the request timeout of the command-line client.
        env = {"PATH": f"{sys.prefix}/bin:/usr/bin", "KV_TIMEOUT": str(WAIT_S), "OPENBLAS_NUM_THREADS": "1"}
        env |= self.env
        return [*self._enter, str(self._directory), "/usr/bin/env", "-i", *map("=".join, env.items()), *command]


class Network:
    """Hosts on one bridge. They live until `cleanup` closes."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.hosts: list[Host] = []
        self._directory = directory
        self._cleanup = cleanup
        self._numbers = itertools.count(2)  # the last byte of each host's address; the bridge has 1
        self._hosts_file = directory / "hosts"
        self._hosts_file.touch()
        self.set_host_names({})

    def set_host_names(self, addresses: Mapping[str, str]) -> None:
        """Make exactly these host names resolve."""
        lines = (f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **addresses}.items())
        # Hosts may read the file at any time, so it is never truncated. The padding overwrites the old content.
        with self._hosts_file.open("r+") as file:
            file.write("".join(lines).ljust(4096))

    def add_host(self, *, user: str, mounts: Mapping[str, Path]) -> Host:
        """Create a host with a new address. `mounts` maps its paths to directories of this machine."""
        number = next(self._numbers)
        root, address = self._directory / f"host{number}", f"10.0.0.{number}"
        (root / "etc").mkdir(parents=True)
        (root / "etc/hosts").hardlink_to(self._hosts_file)
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        shared = {"/usr", "/bin", "/lib", "/lib64", "/dev", "/proc", str(ROOT), sys.prefix, sys.base_prefix}
        mounts = {path: Path(path) for path in shared if Path(path).exists()} | dict(mounts)
        script = [
            *(shlex.join(["mount", "--bind", "--mkdir", str(mounts[at]), f"{root}{at}"]) for at in sorted(mounts)),
            f"ip link add name eth0 type veth peer name {root.name} netns {threading.get_native_id()}",
            f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up",
            "echo ready; exec cat",
        ]
        command = ["unshare", "--net", "--mount", "sh", "-ec", "\n".join(script)]
        # This idle process keeps the namespaces alive.
        holder = self._cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline() == b"ready\n"
        subprocess.run(["ip", "link", "set", root.name, "master", "bridge0", "up"], check=True)
        host = Host(root, address, holder.pid, user)
        self.hosts.append(host)
        self._cleanup.callback(host.close)
        return host


@contextmanager
def private_network(directory: Path) -> Iterator[Network]:
    """Move this thread, and the processes that it starts, into a network of their own. Print the logs on exit."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original, ExitStack() as cleanup:
        assert libc.unshare(_CLONE_NEWNET) == 0
        cleanup.callback(libc.setns, original.fileno(), _CLONE_NEWNET)
        cleanup.callback(os.umask, os.umask(0o022))
        script = (
            "link set lo up\n"
            "link add name bridge0 address 02:00:00:00:00:01 up type bridge\n"
            "address add 10.0.0.1/24 dev bridge0\n"
        )
        subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)
        yield Network(directory, cleanup)
