"""What probes and monitoring ask by GET: ``/version``, ``/health``, ``/livez``, ``/readyz``, ``/metrics``.

Health is what clients would see: an alarm, no leader, or a read that gets no answer. A read that need not be the newest
asks this node alone.
"""

import json
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import parse_qs

from kvproto.etcd.rpc_pb2 import AlarmRequest, AlarmResponse, AlarmType, RangeRequest
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

from kvstore.api import ETCD_API_VERSION, ApiError, Context, Method, NotReady

__all__ = ["Page", "Pages"]

_PROBE_TIMEOUT_S: Final = 2.0
_JSON: Final = "application/json"
_TEXT: Final = "text/plain; charset=utf-8"


class Page(NamedTuple):
    status: int
    content_type: str
    body: bytes


class Pages:
    def __init__(self, methods: Mapping[str, Method], metrics: CollectorRegistry) -> None:
        self._methods = methods
        self._metrics = metrics

    async def get(self, path: str, query: str) -> Page | None:
        """None: there is no such page."""
        serializable = parse_qs(query).get("serializable") == ["true"]
        match path:
            case "/version":
                version = {"etcdserver": ETCD_API_VERSION, "etcdcluster": ETCD_API_VERSION}
                return Page(200, _JSON, _dumped(version))
            case "/health":
                reason = await self._ails(serializable=serializable)
                told = {"health": "false" if reason else "true", "reason": reason}
                return Page(503 if reason else 200, _JSON, _dumped(told))
            case "/livez":
                return _probe(await self._unread(serializable=True, may_be_starting=True))
            case "/readyz":
                return _probe(await self._ails(serializable=serializable))
            case "/metrics":
                return Page(200, CONTENT_TYPE_LATEST, generate_latest(self._metrics))
            case _:
                return None

    async def _ails(self, *, serializable: bool) -> str:
        """What is wrong; empty if nothing is."""
        return await self._alarm() or await self._unread(serializable=serializable)

    async def _alarm(self) -> str:
        method = self._methods.get("/etcdserverpb.Maintenance/Alarm")
        if method is None or method.handler is None:
            return ""
        try:
            response = await method.handler(AlarmRequest(), Context(_PROBE_TIMEOUT_S))
        except ApiError as error:
            return error.text
        assert isinstance(response, AlarmResponse), f"alarms were answered with {type(response).__name__}"
        return "".join(f"ALARM {AlarmType.Name(alarm.alarm)}" for alarm in response.alarms[:1])

    async def _unread(self, *, serializable: bool, may_be_starting: bool = False) -> str:
        method = self._methods["/etcdserverpb.KV/Range"]
        assert method.handler is not None, "reads are answered"
        # Without a leader the answer need not take its time.
        metadata = () if serializable else (("hasleader", "true"),)
        try:
            request = RangeRequest(key=b"health", limit=1, keys_only=True, serializable=serializable)
            await method.handler(request, Context(_PROBE_TIMEOUT_S, metadata))
        except NotReady as error:
            return "" if may_be_starting else error.text
        except ApiError as error:
            return error.text
        return ""


def _probe(reason: str) -> Page:
    return Page(503, _TEXT, f"{reason}\n".encode()) if reason else Page(200, _TEXT, b"ok\n")


def _dumped(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
