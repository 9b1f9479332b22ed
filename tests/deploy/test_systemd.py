"""Verifies the systemd units, and runs their commands on three hosts as in the guide "Deploy with systemd"."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.net.tls.authority import Authority
from tests.deploy.hosts import NEEDS_NAMESPACES, ROOT, private_network
from tests.waiting import block_until

pytestmark = NEEDS_NAMESPACES

UNITS = ROOT / "deploy/systemd"
SERVER, BACKUP = "kvstore.service", "kvstore-backup.service"
SERVICE_USER = "900:900"  # an arbitrary unprivileged uid:gid


def settings(unit: str, name: str) -> list[str]:
    """Return the words of all lines that set `name`."""
    return " ".join(re.findall(rf"^{name}=(.*)", (UNITS / unit).read_text(), re.MULTILINE)).split()


@pytest.mark.needs("systemd-analyze")
def test_units_verify_without_warnings(tmp_path: Path) -> None:
    for name in (SERVER, BACKUP, "kvstore-backup.timer"):
        (tmp_path / name).write_text((UNITS / name).read_text().replace("/opt/kvstore", sys.prefix))
    output = subprocess.check_output(["systemd-analyze", "verify", *tmp_path.iterdir()], stderr=subprocess.STDOUT)
    assert b"kvstore" not in output


@pytest.mark.needs("curl")
@pytest.mark.release("deployments")
def test_commands_form_a_cluster_and_back_it_up(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path / "certs")
    root_cert_and_key = authority.issue_client("root")
    with private_network(tmp_path) as network:
        hosts = {}
        for node_id in (1, 2, 3):
            machine = tmp_path / f"kv{node_id}"
            (machine / "etc/certs").mkdir(parents=True)
            node_cert_and_key = authority.issue_node(node_id, [machine.name])
            for file in (authority.directory.ca.cert, *node_cert_and_key, *root_cert_and_key):
                shutil.copy(file, machine / "etc/certs")
            config = (UNITS / "kvstore.toml").read_text().replace("id = 1", f"id = {node_id}")
            (machine / "etc/kvstore.toml").write_text(config)
            mounts = {"/opt/kvstore": Path(sys.prefix), "/etc/kvstore": machine / "etc"}
            for name in {*settings(SERVER, "StateDirectory"), *settings(BACKUP, "StateDirectory")}:
                (machine / name).mkdir(mode=0o700)
                mounts[f"/var/lib/{name}"] = machine / name
            subprocess.run(["chown", "-R", SERVICE_USER, machine], check=True)
            host = hosts[machine.name] = network.add_host(user=SERVICE_USER, mounts=mounts)
            host.start(settings(SERVER, "ExecStart"))
        network.set_host_names({name: host.address for name, host in hosts.items()})
        block_until(lambda: all("/var/lib/kvstore/init" in each.output for each in hosts.values()))
        for each in hosts.values():
            each.run("touch", "/var/lib/kvstore/init")
        block_until(lambda: "ready to serve" in host.output)
        assert host.run("curl", "-fs", "--retry", "60", "--retry-delay", "1", "127.0.0.1:2381/readyz") == "ok\n"

        host.env = dict(pair.split("=") for pair in settings(BACKUP, "Environment"))
        host.run("kv-client", "--endpoints=kv1:2379", "put", "greeting", "hello from kv1")
        host.run("sh", "-c", " ".join(settings(BACKUP, "ExecStart")))  # which expands the variables as systemd does
        (backup,) = (machine / "kvstore-backups").iterdir()
        assert b"hello from kv1" in backup.read_bytes()
        host.stop()
