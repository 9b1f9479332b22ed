"""Differential test of the JSON gateway: a real etcd and a kvstore node return the same statuses and bodies."""

import base64
import json
from urllib.request import urlopen

import pytest

from tests.client.etcd import etcd
from tests.http_client import fetch_status_and_body
from tests.virtual.threaded import InProcessCluster

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcd"), pytest.mark.release("parity")]

SERVER_SPECIFIC_FIELDS = {"cluster_id", "member_id", "raft_term", "hash", "error"}  # newer etcd builds omit "error"


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


A, B, C = b64("a"), b64("b"), b64("c")

REQUESTS = [
    ("kv/put", {"key": A, "value": b64("1")}),
    ("kv/put", {"key": A, "value": b64("2"), "prev_kv": True}),
    ("kv/put", {"key": B, "value": "", "prevKv": True}),
    ("kv/put", {"key": B, "unknown": [1]}),
    ("kv/put", {}),
    ("kv/put", {"key": C, "lease": "99"}),
    ("kv/put", {"key": C, "ignore_value": True}),
    ("kv/range", {"key": A}),
    ("kv/range", {"key": A, "range_end": C, "limit": "1", "sort_order": "DESCEND", "sort_target": "MOD"}),
    ("kv/range", {"key": A, "range_end": C, "sort_order": 1, "sort_target": 4, "keys_only": True}),
    ("kv/range", {"key": A, "range_end": C, "count_only": True}),
    ("kv/range", {"key": A, "revision": 2}),
    ("kv/range", {"key": A, "revision": "999"}),
    ("kv/range", {"key": b64("nothing")}),
    ("kv/range", {}),
    (
        "kv/txn",
        {
            "compare": [{"key": A, "target": "VERSION", "result": "GREATER", "version": "1"}],
            "success": [{"request_put": {"key": C, "value": b64("3")}}, {"requestRange": {"key": A}}],
            "failure": [{"request_delete_range": {"key": A}}],
        },
    ),
    ("kv/txn", {"compare": [{"key": A, "target": "VALUE", "value": b64("x")}], "failure": []}),
    ("kv/txn", {"success": [{"request_put": {"key": A}}, {"request_put": {"key": A}}]}),
    ("kv/deleterange", {"key": B, "prev_kv": True}),
    ("kv/deleterange", {"key": B}),
    ("lease/grant", {"ID": 7, "TTL": "60"}),
    ("lease/grant", {"ID": 7, "TTL": 60}),
    ("lease/leases", {}),
    ("kv/lease/timetolive", {"ID": "8"}),
    ("lease/keepalive", {"ID": "8"}),
    ("lease/revoke", {"ID": 7}),
    ("kv/lease/revoke", {"ID": 7}),
    ("kv/compaction", {"revision": 3}),
    ("kv/compaction", {"revision": 3}),
    ("kv/compaction", {"revision": 999}),
    ("maintenance/downgrade", {"version": "3.1"}),
    ("maintenance/downgrade", {"action": "ENABLE", "version": "x"}),
    ("maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}),
    ("maintenance/alarm", {}),
    ("kv/put", {"key": A}),
    ("maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
    ("maintenance/alarm", {}),
    ("kv/range", {"key": A, "revision": 2}),
]
PROBES = [
    "health",
    "livez",
    "livez?verbose",
    "livez/serializable_read",
    "readyz?verbose",
    "readyz?verbose&exclude=linearizable_read&exclude=data_corruption&exclude=unknown",
    "readyz/data_corruption?verbose",
]


def test_json_responses_match_etcd() -> None:
    with etcd() as reference, InProcessCluster(nodes=1) as cluster:
        for path, body in REQUESTS:  # later requests depend on earlier ones
            assert _post(cluster.endpoints[0], path, body) == _post(reference.endpoint(1), path, body), f"{path} {body}"
        for path in PROBES:
            assert _get_lines(cluster.endpoints[0], path) == _get_lines(reference.endpoint(1), path), path


def _get_lines(endpoint: str, path: str) -> set[bytes]:
    with urlopen(f"http://{endpoint}/{path}") as response:
        return set(response) - {b"[+]non_learner ok\n", b"[+]not_stepped_aside ok\n"}  # the first is new in etcd 3.6


def _post(endpoint: str, path: str, body: object) -> tuple[int, object]:
    status, _, text = fetch_status_and_body(f"http://{endpoint}/v3/{path}", json.dumps(body)).partition(" ")
    return int(status), _normalize(json.loads(text))


def _normalize(document: object) -> object:
    if isinstance(document, dict):
        return {name: _normalize(value) for name, value in document.items() if name not in SERVER_SPECIFIC_FIELDS}
    return [_normalize(item) for item in document] if isinstance(document, list) else document
