"""A real S3 server on loopback."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port
from kvstore.system import processes

_SERVICES: Final = ("s3", "master", "volume", "filer")
# In its first 15 s the server holds up writes if it has any data, so on an empty one only the second write tells.
_PROBE: Final = """
import boto3
client = boto3.client("s3")
if not client.list_buckets()["Buckets"]:
    client.create_bucket(Bucket="test")
for _ in range(2):
    client.put_object(Bucket="test", Key="probe", Body=b"x")
"""


class ObjectStore:
    """SeaweedFS with one bucket, `url`. Clients need the variables in `environment`."""

    url = "s3://test"

    def __init__(self, directory: Path) -> None:
        self._base_port = free_base_port(nodes=len(_SERVICES))  # reserved while this object lives
        port = int(self._base_port)
        self.environment = {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_ENDPOINT_URL": f"http://{HOST}:{port}",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": HOST,
        }
        directory.mkdir(exist_ok=True)
        self._log = directory / "weed.log"
        self._command = ["weed", "server", f"-dir={directory}", f"-ip={HOST}", "-s3", "-s3.port.iceberg=0"]
        self._command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=512", "-volume.max=100"]
        self._command += ["-volume.minFreeSpace=0"]
        for service in _SERVICES:
            self._command += [f"-{service}.port={port}", f"-{service}.port.grpc={port + 1}"]
            port += PORTS_PER_NODE
        self._processes: list[processes.Process] = []

    def start(self) -> None:
        """Start the server, and wait until it accepts writes without delay, which takes about 20 s."""
        self._processes = [server := processes.spawn(self._command, log=self._log, environment=self.environment)]
        probe = ["env", *map("=".join, self.environment.items()), sys.executable, "-c", _PROBE]
        while subprocess.run(probe, capture_output=True, check=False).returncode:
            if not processes.is_alive(server):
                raise RuntimeError(f"weed exited; its log ends:\n{processes.output_tail(server)}")

    def kill(self) -> None:
        """Kill the server with SIGKILL."""
        processes.stop(self._processes, timeout_s=0)
