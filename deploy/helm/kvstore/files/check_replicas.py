"""Fails if a node whose id is above the given number of replicas is ready, which means that it is still a member."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

REPLICAS_MAX = 32  # as in values.schema.json

release, domain, replicas = sys.argv[1:]


def is_ready(node_id: int) -> bool:
    """Return whether the node's pod exists and passes its readiness probe."""
    try:
        with closing(HTTPConnection(f"{release}-{node_id}.{domain}", 2381, timeout=5)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
    except (OSError, HTTPException):
        return False


node_ids = range(int(replicas) + 1, REPLICAS_MAX + 1)
with ThreadPoolExecutor(REPLICAS_MAX) as pool:
    members = [node_id for node_id, ready in zip(node_ids, pool.map(is_ready, node_ids), strict=True) if ready]
if members:
    sys.exit(
        f"replicas={replicas} would delete the pod of node {members[-1]}, which is still a member; keep the current "
        f"number of replicas, or run 'kv-client member remove {members[-1]}' and wait until its pod is not ready"
    )
