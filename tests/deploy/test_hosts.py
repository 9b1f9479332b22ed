"""Conditions of real hosts: Debian's entry for a host's own name, and an operator who works as root."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.hosts import NEEDS_NAMESPACES, private_network
from tests.waiting import WAIT_S

pytestmark = [*NEEDS_NAMESPACES, pytest.mark.slow]

SERVICE_ID = 900  # an arbitrary unprivileged uid and gid


def service_directory(path: Path) -> Path:
    path.mkdir(mode=0o700)
    os.chown(path, SERVICE_ID, SERVICE_ID)
    return path


def test_own_name_that_resolves_to_loopback_is_explained(tmp_path: Path) -> None:
    flags = (
        "--peers=1=kv1:2380,2=kv2:2380,3=kv3:2380",
        "--listen-client=0.0.0.0:2379",
        "--data-dir=/data",
        "--insecure",
    )
    with private_network(tmp_path) as network:
        hosts = {
            n: network.add_host(
                user=f"{SERVICE_ID}:{SERVICE_ID}", mounts={"/data": service_directory(tmp_path / f"kv{n}")}
            )
            for n in (1, 2, 3)
        }
        for n, host in hosts.items():
            names = tmp_path / host.interface / "etc/hosts"
            names.unlink()  # a hard link to the file that all hosts share
            names.write_text("".join(f"{'127.0.1.1' if m == n else hosts[m].address} kv{m}\n" for m in hosts))
            host.start(("kv-server", f"--id={n}", *flags))
        for n, host in hosts.items():
            refusals = (f"kv{m}:2380: connection refused" for m in hosts if m != n)
            host.wait_health_response(*refusals, "listens for peers on 127.0.1.1:2380", "--listen-peer 0.0.0.0:2380")

        for n, host in hosts.items():
            host.stop()
            host.start(("kv-server", f"--id={n}", *flags, "--listen-peer", "0.0.0.0:2380"))

        for host in hosts.values():
            host.wait_voting()


def test_node_starts_on_what_root_has_restored_or_forced(tmp_path: Path) -> None:
    home = service_directory(tmp_path / "home")

    def admin_as_root(*arguments: object) -> None:
        subprocess.run([f"{sys.prefix}/bin/kv-admin", *map(str, arguments)], check=True, timeout=WAIT_S, umask=0o077)
        assert {(path.stat().st_uid, path.stat().st_gid) for path in home.rglob("*")} == {(SERVICE_ID, SERVICE_ID)}

    def serve(name: str) -> None:
        host.start(("kv-server", f"--data-dir=/data/{name}", "--listen-client=0.0.0.0:2379", "--insecure"))
        host.wait_voting()

    with private_network(tmp_path) as network:
        host = network.add_host(user=f"{SERVICE_ID}:{SERVICE_ID}", mounts={"/data": home})
        serve("first")
        host.run("kv-client", "put", "greeting", "hello")
        host.run("kv-admin", "backup", "localhost:2379", "/data/backup.db")
        host.kill()

        admin_as_root("force-new-cluster", home / "first", "--accept-data-loss")
        admin_as_root("restore", home / "backup.db", "--data-dir", home / "new/restored")

        for name in ("first", "new/restored"):
            serve(name)
            assert "hello" in host.run("kv-client", "get", "greeting")
            host.stop()
