"""Waits until a node is ready, and then records in a ConfigMap that the cluster exists."""

import json
import os
import ssl
import sys
import time
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


def call(method: str, path: str, body: str | None = None) -> bytes:
    """Call the Kubernetes API, and return the body of the response."""
    tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    token = (ACCOUNT / "token").read_text()  # the kubelet rotates it
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    with closing(HTTPSConnection(host, port, timeout=10, context=tls)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        content = response.read()
    if response.status != 200:
        raise HTTPException(f"{method} {path}: {response.status} {content.decode()}")
    return content


namespace, release = sys.argv[1:]
while True:
    try:
        nodes = json.loads(call("GET", f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{release}"))
        if nodes["status"].get("readyReplicas"):
            call("PATCH", f"/api/v1/namespaces/{namespace}/configmaps/{release}-founded", '{"data":{"founded":"true"}}')
            break
    except (OSError, HTTPException) as error:
        sys.stderr.write(f"cannot record that the cluster exists, retrying: {error}\n")
    time.sleep(0.5)
