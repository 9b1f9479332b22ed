"""The `kv_cluster` fixture with mutual TLS and authentication."""

import pytest
from kvclient import Client, PermissionDenied

from kvstore.net.tls.authority import Authority
from tests.waiting import WAIT_S


@pytest.mark.long
@pytest.mark.kv_cluster(secure=True)
def test_secured_cluster_changes_members_and_denies_unknown_users(kv_cluster, kv_client):
    kv_client.put("large", b"x" * 1_000_000, timeout=WAIT_S)
    kv_cluster.replace(kv_cluster.leader())  # deletes the node's data, and starts a new node with the same id
    added = kv_cluster.add()
    kv_cluster.remove(1)

    with Client(kv_cluster.endpoint(added), timeout=WAIT_S, **kv_cluster.client_options) as client:
        assert client.get("large").value == b"x" * 1_000_000
        assert {url[:8] for m in client.members() for url in (*m.peer_urls, *m.client_urls)} == {"https://"}
        assert client.cluster.add_member("127.0.0.1:1", learner=True).peer_urls == ("https://127.0.0.1:1",)
    cert, key = Authority(kv_cluster.certs.path).issue_client("stranger")
    options = kv_cluster.client_options | {"cert": cert, "key": key}
    with Client(kv_cluster.endpoints, timeout=WAIT_S, **options) as client, pytest.raises(PermissionDenied):
        client.get("large")
