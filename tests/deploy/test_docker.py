"""Runs the commands of the Dockerfile and of the Compose file in Linux namespaces, without a container engine."""

import json
import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.deploy.hosts import NEEDS_NAMESPACES, ROOT, Host, private_network
from tests.waiting import block_until

pytestmark = NEEDS_NAMESPACES

INSTRUCTIONS = re.findall(r"^([A-Z]+) (.*)", (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", ""), re.MULTILINE)
IMAGE = dict(INSTRUCTIONS)  # the arguments of the last ENV, RUN, USER and so on
IMAGE_ENV = dict(pair.split("=") for pair in IMAGE["ENV"].split())
METRICS_PORT = 2381


def is_healthy(host: Host) -> bool:
    with suppress(subprocess.CalledProcessError):
        host.run(*json.loads(IMAGE["HEALTHCHECK"].partition("CMD")[2]))
        return True
    return False


def wait_healthy(host: Host) -> None:
    block_until(lambda: host.http_get(METRICS_PORT, "/readyz").startswith("200") and is_healthy(host))


def run_instruction(command: str, root: Path) -> None:
    """Run a shell command with its absolute paths moved under `root`."""
    subprocess.run(command.replace(" /", f" {root}/"), shell=True, env=os.environ | IMAGE_ENV, check=True)


@pytest.mark.needs("docker-compose")
@pytest.mark.release("deployments")
def test_compose_cluster_survives_a_lost_volume(tmp_path: Path) -> None:
    command = ["docker-compose", "-f", ROOT / "deploy/compose.yaml", "config", "--format=json"]
    services = json.loads(subprocess.check_output(command))["services"]
    assert Path(services["certs"]["build"]["context"], services["certs"]["build"]["dockerfile"]).exists()
    run_instruction(IMAGE["RUN"], tmp_path / "image")
    hosts: dict[str, Host] = {}

    with private_network(tmp_path) as network:

        def up(name: str) -> Host:
            service = services[name]
            mounts = {volume["target"]: tmp_path / volume["source"] for volume in service["volumes"]}
            for target, volume in mounts.items():
                if not volume.exists():
                    subprocess.run(["cp", "-a", f"{tmp_path}/image{target}", volume], check=True)
            host = hosts[name] = network.add_host(user=IMAGE["USER"], mounts=mounts)
            host.env = IMAGE_ENV | service["environment"]
            del host.env["PATH"]  # the image is not built here, so use the programs of the test environment
            network.set_host_names({name: each.address for name, each in hosts.items()})
            host.start(service["command"])
            return host

        up("certs").wait_exit(status=0)
        first = up("kv1")
        block_until(lambda: "waiting for initial members" in first.http_get(METRICS_PORT, "/readyz"))
        assert not is_healthy(first)
        for host in (first, up("kv2"), up("kv3")):
            wait_healthy(host)
        first.run("kv-client", "put", "greeting", "hello")

        first.stop()
        shutil.rmtree(tmp_path / "data1")
        up("certs").wait_exit(status=0)
        wait_healthy(up("kv1"))
        hosts["kv2"].kill()
        assert hosts["kv1"].run("kv-client", "get", "greeting") == "hello\n"
