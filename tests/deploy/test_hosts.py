"""Conditions of real hosts: Debian's entry for a host's own name, a firewall, and an operator who works as root."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvclient import Client

from kvstore.cli.admin import cli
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


def test_doctor_names_the_link_between_separated_followers(tmp_path: Path) -> None:
    with private_network(tmp_path) as network:
        user = f"{SERVICE_ID}:{SERVICE_ID}"
        hosts = {
            n: network.add_host(user=user, mounts={"/data": service_directory(tmp_path / f"kv{n}")}) for n in (1, 2, 3)
        }
        peers = ",".join(f"{n}={host.address}:2380" for n, host in hosts.items())
        for n, host in hosts.items():
            flags = (f"--id={n}", f"--peers={peers}", f"--listen-client={host.client_address}", "--data-dir=/data")
            host.start(("kv-server", *flags, "--insecure"))
        endpoints = [host.wait_voting().client_address for host in hosts.values()]

        def broken_links() -> set[tuple[str, str]]:
            arguments = ["doctor", ",".join(endpoints), f"--timeout={WAIT_S}"]
            output = CliRunner().invoke(cli, arguments, catch_exceptions=False).output
            return set(re.findall(r"node (\d) cannot reach node (\d)", output))

        assert not broken_links()
        with Client(endpoints, timeout=WAIT_S) as client:
            first, second, *_ = (member.member_id for member in client.members() if member.role != "leader")
        for n in (first, second):  # the bridge drops the packets between isolated ports
            command = ["ip", "link", "set", hosts[n].interface, "type", "bridge_slave", "isolated", "on"]
            subprocess.run(command, check=True)
        for n, other in ((first, second), (second, first)):
            hosts[n].wait_health_response(f'member="{n}",peer="{other}"}} 0', path="/metrics")
        assert broken_links() == {(str(first), str(second)), (str(second), str(first))}

        hosts[second].kill()
        assert not broken_links()
