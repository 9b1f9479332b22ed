"""HTTP endpoints for probes and monitoring: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`.

Checks, query parameters and response bodies follow etcd 3.6. For example, `/readyz` runs all readiness checks,
`/readyz/non_learner` runs only that check, and `/readyz?exclude=non_learner` runs all the others.

`Gateway` passes GET requests to `Probes.get`. The checks call the same handlers as clients do. They never write
to the log, and take alarms from the local state.
"""

import json
import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import AlarmRequest, MemberListRequest, RangeRequest, StatusRequest
from kvproto.methods import PATHS
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from kvstore.api import ApiError, Context
from kvstore.api.errors import STEPPED_ASIDE, STEPPED_ASIDE_TAG, NoLeader, NotReady, Quarantined, QuorumStalled
from kvstore.api.frontend.admission import Dispatcher
from kvstore.api.frontend.gateway.messages import JSON, TEXT, HttpRequest, HttpResponse
from kvstore.api.maintenance import ETCD_API_VERSION
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL

PUBLIC_PATHS: Final = ("health", "livez", "readyz", "version", "metrics")
"""The first segment of each endpoint's path. The endpoints need no login, so they must reveal no keys or values."""

# If a connection's first request is for one of these paths, `Gateway` serves it without waiting for a turn.
HEALTH_PATHS: Final = ("/health", "/livez", "/readyz")

_PROBE_TIMEOUT_S: Final = 2.0
_ALARM: Final = re.compile(r"(?:memberID:(\d+) )?alarm:(\w+)")
"""How etcd's `StatusResponse.errors` reports an alarm."""

_Check = Callable[[], Awaitable[None]]
"""A check fails by raising `ApiError` or `_CheckFailed`."""


class _CheckFailed(Exception):
    """A check found a problem. The message appears in the probe's response."""


class Probes:
    """Serves the GET endpoints.

    Args:
        dispatcher: Has the methods that currently serve clients.
        metrics: Contents of `/metrics`.
    """

    def __init__(self, dispatcher: Dispatcher, metrics: CollectorRegistry) -> None:
        self._dispatcher = dispatcher
        self._metrics = metrics
        self._checks: dict[str, dict[str, _Check]] = {
            "livez": {"serializable_read": self._check_alive},
            "readyz": {
                "data_corruption": self._check_not_corrupt,
                "serializable_read": self._check_clients_can_read,
                "linearizable_read": partial(self._check_read, serializable=False),
                "non_learner": self._check_not_learner,
                "not_stepped_aside": self._check_not_stepped_aside,
            },
        }

    async def get(self, request: HttpRequest) -> HttpResponse | None:
        """Return the response to `request`, or None if there is no such endpoint."""
        parameters = parse_qs(request.query, keep_blank_values=True)
        excluded = parameters.get("exclude", [])
        verbose = "verbose" in parameters
        match request.path.split("/"):
            case ["", first, *_] if first not in PUBLIC_PATHS:
                return None
            case ["", "version"]:
                return _json_response(200, dict.fromkeys(("etcdserver", "etcdcluster", "storage"), ETCD_API_VERSION))
            case ["", "metrics"]:
                encode, content_type = choose_encoder(request.headers.get("accept", ""))
                return HttpResponse(200, content_type, encode(self._metrics))
            case ["", "health"]:
                serializable = parameters.get("serializable", [""])[0] == "true"
                reason = await self._health(excluded, serializable=serializable)
                if reason:
                    return _json_response(503, {"health": "false", "reason": reason})
                return _json_response(200, {"health": "true", "reason": ""})
            case ["", probe] if probe in self._checks:
                checks = {name: check for name, check in self._checks[probe].items() if name not in excluded}
                return await _run_checks(checks, verbose=verbose)
            case ["", probe, name] if name in self._checks.get(probe, ()):
                return await _run_checks({name: self._checks[probe][name]}, verbose=verbose)
            case _:
                return None

    async def _health(self, excluded_alarms: Collection[str], *, serializable: bool) -> str:
        """Return why the node is unhealthy, or an empty string."""
        try:
            status = await self._status()
            for _, alarm in _alarms(status):
                if alarm not in excluded_alarms:
                    return f"ALARM {alarm}"
            # A serializable check serves as a liveness probe, and a node that fails such a probe gets restarted. So
            # this check passes even if the node has stepped aside, because a restart would not help.
            if not serializable:
                await self._check_not_stepped_aside()
            await self._check_read(serializable=serializable)
            if not serializable:
                await self._call("Maintenance/Alarm", AlarmRequest())  # fails if writes cannot be committed
        except (_CheckFailed, QuorumStalled) as error:
            return str(error)
        except NoLeader:
            return "RAFT NO LEADER"
        except ApiError as error:
            return f"RANGE ERROR:{error}"
        return ""

    async def _check_alive(self) -> None:
        try:
            await self._check_read(serializable=True)
        except (NotReady, Quarantined):
            # The node is starting, or is verifying or repairing its data. Report it as alive, or it would be restarted
            # before it has finished.
            return

    async def _check_clients_can_read(self) -> None:
        """Fail while the node refuses the serializable reads of clients, although it may be able to read."""
        request = RangeRequest(key=b"health", keys_only=True, serializable=True)
        await self._call("KV/Range", request, ("kvstore-fail-fast", "true"))  # see `AuthInterceptor._enforce_policy`
        if self._dispatcher.refuses_grpc:
            raise _CheckFailed("this node has stepped aside, and refuses all gRPC calls")

    async def _check_read(self, *, serializable: bool) -> None:
        if not serializable:
            status = await self._status()
            if not status.leader:
                raise NoLeader
        await self._call("KV/Range", RangeRequest(key=b"health", keys_only=True, serializable=serializable))

    async def _check_not_corrupt(self) -> None:
        """Fail if this node, or at least half of the voters, has a CORRUPT alarm."""
        # Unlike in etcd, healthy members keep serving while a minority is corrupt. So another member's alarm does not
        # fail this check, as long as the corrupt voters are a minority.
        status = await self._status()
        corrupt_ids = {member_id for member_id, alarm in _alarms(status) if alarm == "CORRUPT"}
        if corrupt_ids:
            member_list = await self._call("Cluster/MemberList", MemberListRequest())
            voters = {member.ID for member in member_list.members if not member.isLearner}
            lacks_healthy_quorum = 2 * len(corrupt_ids & voters) >= len(voters)
            if status.header.member_id in corrupt_ids or lacks_healthy_quorum:
                raise _CheckFailed("alarm activated: CORRUPT")

    async def _check_not_stepped_aside(self) -> None:
        status = await self._status()
        for error in status.errors:
            if error.startswith(STEPPED_ASIDE_TAG):
                raise _CheckFailed(STEPPED_ASIDE + error.removeprefix(STEPPED_ASIDE_TAG))

    async def _check_not_learner(self) -> None:
        status = await self._status()
        if status.isLearner:
            raise _CheckFailed("not supported for learner")

    async def _status(self) -> Any:
        return await self._call("Maintenance/Status", StatusRequest())

    async def _call(self, name: str, request: Message, *metadata: tuple[str, str]) -> Any:
        method = self._dispatcher.find(PATHS[name])
        assert method is not None, f"{name} is not served"
        assert method.handler is not None, f"{name} is not unary"
        # INTERNAL_PRINCIPAL is the node's own identity, which passes every permission check.
        return await method.handler(request, Context(_PROBE_TIMEOUT_S, metadata, principal=INTERNAL_PRINCIPAL))


async def _run_checks(checks: Mapping[str, _Check], *, verbose: bool) -> HttpResponse:
    """Run all checks. The response has a line for each check if any has failed or `verbose` is set."""
    report = ""
    errors = []
    for name, check in checks.items():
        try:
            await check()
        except (ApiError, _CheckFailed) as error:
            report += f"[-]{name} failed: {error}\n"
            errors.append(error)
        else:
            report += f"[+]{name} ok\n"

    if errors:
        is_starting = any(isinstance(failure, NotReady) and failure.is_starting for failure in errors)
        headers = (("Retry-After", "1"),) if is_starting else ()
        return HttpResponse(503, TEXT, report.encode(), headers)
    body = f"{report}ok\n" if verbose else "ok\n"
    return HttpResponse(200, TEXT, body.encode())


def _alarms(status: Any) -> list[tuple[int, str]]:
    """Return the (member id, alarm name) pairs that a `StatusResponse` reports."""
    alarms = []
    for error in status.errors:
        match = _ALARM.match(error)
        if match is not None:
            member_id, name = match.groups()
            alarms.append((int(member_id or 0), name))
    return alarms


def _json_response(status: int, value: object) -> HttpResponse:
    return HttpResponse(status, JSON, json.dumps(value, separators=(",", ":")).encode())
