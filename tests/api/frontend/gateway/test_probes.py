"""Health, liveness and readiness endpoints."""

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import AlarmRequest

from kvstore.api.frontend import ServingState
from tests.api.fake_replica import members
from tests.api.frontend.helpers import Server, exchange, http_request, serve

HEALTH = {"/health", "/health?serializable=true", "/health?exclude=NOSPACE", "/health?exclude=NOSPACE&exclude=CORRUPT"}
READY = {"/readyz", "/readyz?exclude=linearizable_read", "/readyz/data_corruption"}
HEALTH_FAILING_IF_CORRUPT = HEALTH - {"/health?exclude=NOSPACE&exclude=CORRUPT"}


def raise_alarm(server: Server, alarm: str, *member_ids: int) -> None:
    server.replica.members = members(1, 2, 3)
    for member_id in member_ids:
        # The store accepts alarms only for members that have announced themselves.
        server.replica.apply(Entry(publish_member=PublishMember(node_id=member_id)))
        server.replica.apply(Entry(alarm=AlarmRequest(action="ACTIVATE", memberID=member_id, alarm=alarm)))


def lose_quorum(server: Server) -> None:
    server.replica.has_leader = False
    server.replica.lose_quorum()


# How to cause each condition on member 1, and the paths that must then fail.
CONDITIONS = {
    "healthy": (lambda _: None, set()),
    "no quorum": (lose_quorum, HEALTH - {"/health?serializable=true"} | {"/readyz"}),
    "no space": (lambda s: raise_alarm(s, "NOSPACE", 1, 2), {"/health", "/health?serializable=true"}),
    "corrupt": (lambda s: raise_alarm(s, "CORRUPT", 1), HEALTH_FAILING_IF_CORRUPT | READY),
    "peer corrupt": (lambda s: raise_alarm(s, "CORRUPT", 2), HEALTH_FAILING_IF_CORRUPT),
    "majority corrupt": (lambda s: raise_alarm(s, "CORRUPT", 2, 3), HEALTH_FAILING_IF_CORRUPT | READY),
    "learner": (lambda s: setattr(s.replica, "is_learner", True), READY - {"/readyz/data_corruption"}),
    "API suspended": (lambda s: s.frontend.set_state(ServingState("any reason")), HEALTH | READY),
}


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "failing"), CONDITIONS.values(), ids=CONDITIONS)
async def test_probes_report_the_condition_without_writing(cause, failing):
    async with serve() as server:
        cause(server)
        for path in HEALTH | READY | {"/livez", "/livez/serializable_read"}:
            assert (await http_request(server, "GET", path))[0] == (503 if path in failing else 200), path
        assert server.replica.proposed == []


async def test_bodies_match_etcd():
    async with serve() as server:
        assert await http_request(server, "GET", "/version") == (
            200,
            {"etcdserver": "3.6.0", "etcdcluster": "3.6.0", "storage": "3.6.0"},
        )
        assert await http_request(server, "GET", "/health") == (200, {"health": "true", "reason": ""})
        assert await http_request(server, "GET", "/readyz") == (200, b"ok\n")
        assert await http_request(server, "GET", "/livez?verbose") == (200, b"[+]serializable_read ok\nok\n")
        assert (await http_request(server, "GET", "/readyz/unknown"))[0] == 404
        lose_quorum(server)
        assert await http_request(server, "GET", "/health") == (503, {"health": "false", "reason": "RAFT NO LEADER"})
        assert (
            b"[-]linearizable_read failed: etcdserver: no leader\n" in (await http_request(server, "GET", "/readyz"))[1]
        )


async def test_listing_alarms_is_a_linearizable_read():
    async with serve() as server:
        raise_alarm(server, "NOSPACE", 1, 2)
        response = await server.call("Maintenance/Alarm", AlarmRequest(memberID=2))
        assert [alarm.memberID for alarm in response.alarms] == [2]
        assert (server.replica.proposed, server.replica.read_index_requests) == ([], 1)


@pytest.mark.parametrize("path", [b"/livez", b"/readyz", b"/health", b"/version", b"/metrics", b"/x", b"/v3/kv/put"])
async def test_head_returns_the_headers_of_get(path):
    async with serve() as server:
        request = b" %b HTTP/1.1\r\nHost: a\r\n" % path
        responses = await exchange(server, b"HEAD%b\r\nGET%bConnection: close\r\n\r\n" % (request, request))
        head, get = responses.split(b"\r\n\r\n", 1)
        assert get.startswith(head)


async def test_exception_in_probe_returns_500(monkeypatch):
    async with serve() as server:
        monkeypatch.setattr(server.replica, "status", lambda: 1 / 0)
        assert (await http_request(server, "GET", "/health"))[0] == 500


@pytest.mark.parametrize("path", [b"/health", b"/livez", b"/readyz", b"/version", b"/", b"*", b"/v3/kv/put"])
async def test_default_check_of_haproxy_passes(path):
    async with serve() as server:
        assert (await exchange(server, b"OPTIONS %b HTTP/1.0\r\n\r\n" % path)).startswith(b"HTTP/1.1 200")


async def test_options_does_not_hide_a_failed_check():
    async with serve() as server:
        raise_alarm(server, "NOSPACE", 1)
        assert (await http_request(server, "OPTIONS", "/health"))[0] == 503


async def test_node_that_refuses_grpc_is_alive_but_not_ready_for_serializable_reads():
    async with serve() as server:
        server.frontend.set_state(ServingState(refuses_grpc=True))
        assert (await http_request(server, "GET", "/readyz/serializable_read"))[0] == 503
        assert (await http_request(server, "GET", "/livez"))[0] == 200
