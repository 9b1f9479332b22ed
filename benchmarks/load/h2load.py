"""Unary requests on one key from h2load, an HTTP load generator written in C.

h2load ignores gRPC trailers and so counts failed RPCs as successes. Its count is therefore capped by the increase in
the store's revision for puts, and by the number of bytes received for gets.
"""

import json
import re
import subprocess
import tempfile
from base64 import b64encode
from dataclasses import dataclass
from typing import Final, Literal

from kvproto.etcd.rpc_pb2 import PutRequest, RangeRequest

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import Settings

_KEY: Final = b"key-000000000"


@dataclass(frozen=True, slots=True)
class UnaryWorkload:
    """A closed-loop load with `streams` concurrent requests on each connection."""

    operation: Literal["put", "get", "json-put"]
    connections: int = 4
    streams: int = 64


def run_unary(workload: UnaryWorkload, cluster: Cluster, settings: Settings) -> Json:
    """Run one round against the leader, and return its throughput and mean latency."""
    leader = cluster.find_leader()
    endpoint, value = cluster.endpoint(leader), b"v" * settings.value_bytes
    _run_h2load(UnaryWorkload("put", connections=1), endpoint, value, "--requests=1")  # Gets need an existing key.
    _run_h2load(workload, endpoint, value, f"--duration={max(1, round(settings.warmup_s))}")
    start_revision = cluster.read_revision(leader)
    output = _run_h2load(workload, endpoint, value, f"--duration={max(1, round(settings.seconds))}")
    writes = cluster.read_revision(leader) - start_revision
    summary = re.search(r"finished in ([\d.]+)(ms|s),.*?(\d+) 2xx.*?\((\d+)\) data", output, re.DOTALL)
    if summary is None:
        raise BenchmarkError(f"cannot parse the output of h2load against {cluster.name}:\n{output}")
    seconds = float(summary[1]) / (1000 if summary[2] == "ms" else 1)
    responses, received_bytes = int(summary[3]), int(summary[4])
    completed = min(responses, received_bytes // len(value) if workload.operation == "get" else writes)
    if completed == 0:
        raise BenchmarkError(f"no request to {cluster.name} succeeded:\n{output}")
    return {
        "per_second": completed / seconds,
        "mean_ms": 1000 * workload.connections * workload.streams * seconds / completed,
        "completed": completed,
        "responses": responses,
    }


def _run_h2load(workload: UnaryWorkload, endpoint: str, value: bytes, limit_option: str) -> str:
    command = ["h2load", limit_option, "-c", str(workload.connections), "-m", str(workload.streams)]
    if workload.operation == "json-put":
        path = "/v3/kv/put"
        body = json.dumps({"key": b64encode(_KEY).decode(), "value": b64encode(value).decode()}).encode()
        command += ["--h1", "-H", "content-type:application/json"]
    else:
        is_put = workload.operation == "put"
        path = "/etcdserverpb.KV/Put" if is_put else "/etcdserverpb.KV/Range"
        message = (PutRequest(key=_KEY, value=value) if is_put else RangeRequest(key=_KEY)).SerializeToString()
        body = b"\0" + len(message).to_bytes(4, "big") + message  # gRPC framing: compression flag, length, message.
        command += ["-H", "content-type:application/grpc", "-H", "te:trailers"]
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(body)
        command += ["-d", file.name, f"http://{endpoint}{path}"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if process.returncode:
        raise BenchmarkError(f"h2load exited with code {process.returncode}:\n{process.stdout}{process.stderr}")
    return process.stdout
