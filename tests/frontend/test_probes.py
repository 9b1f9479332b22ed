"""Health, liveness and readiness endpoints."""

import asyncio

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import AlarmRequest

from kvstore.api import ConfiguredMember
from tests.frontend.fronts import Server, serve
from tests.frontend.test_gateway import ask, talk

HEALTH = {"/health", "/health?serializable=true", "/health?exclude=NOSPACE", "/health?exclude=NOSPACE&exclude=CORRUPT"}
READY = {"/readyz", "/readyz?exclude=linearizable_read", "/readyz/data_corruption"}
CORRUPT_HEALTH = HEALTH - {"/health?exclude=NOSPACE&exclude=CORRUPT"}


def raise_alarm(served: Server, alarm: str, *member_ids: int) -> None:
    served.replica.members = [ConfiguredMember(node_id=i, peer_address=f"host{i}:1") for i in (1, 2, 3)]
    for member_id in member_ids:
        served.replica.apply(Entry(publish_member=PublishMember(node_id=member_id)))
        served.replica.apply(Entry(alarm=AlarmRequest(action="ACTIVATE", memberID=member_id, alarm=alarm)))


def lose_quorum(served: Server) -> None:
    served.replica.has_leader = False
    served.replica.quorum.clear()


CONDITIONS = {
    "healthy": (lambda _: None, set()),
    "no quorum": (lose_quorum, HEALTH - {"/health?serializable=true"} | {"/readyz"}),
    "no space": (lambda s: raise_alarm(s, "NOSPACE", 1, 2), {"/health", "/health?serializable=true"}),
    "corrupt": (lambda s: raise_alarm(s, "CORRUPT", 1), CORRUPT_HEALTH | READY),
    "peer corrupt": (lambda s: raise_alarm(s, "CORRUPT", 2), CORRUPT_HEALTH),
    "majority corrupt": (lambda s: raise_alarm(s, "CORRUPT", 2, 3), CORRUPT_HEALTH | READY),
    "learner": (lambda s: setattr(s.replica, "is_learner", True), READY - {"/readyz/data_corruption"}),
    "verifying": (lambda s: s.front.suspend("verifying"), HEALTH | READY),
}


@pytest.mark.parametrize(("cause", "failing"), CONDITIONS.values(), ids=CONDITIONS)
def test_probes_report_the_condition_without_writing(cause, failing):
    async def scenario() -> None:
        async with serve() as served:
            cause(served)
            for path in HEALTH | READY | {"/livez", "/livez/serializable_read"}:
                assert (await ask(served, "GET", path))[0] == (503 if path in failing else 200), path
            assert served.replica.proposed == []

    asyncio.run(scenario())


def test_bodies_match_etcd():
    async def scenario() -> None:
        async with serve() as served:
            assert await ask(served, "GET", "/version") == (200, {"etcdserver": "3.4.0", "etcdcluster": "3.4.0"})
            assert await ask(served, "GET", "/health") == (200, {"health": "true", "reason": ""})
            assert await ask(served, "GET", "/readyz") == (200, b"ok\n")
            assert await ask(served, "GET", "/livez?verbose") == (200, b"[+]serializable_read ok\nok\n")
            assert (await ask(served, "GET", "/readyz/unknown"))[0] == 404
            lose_quorum(served)
            assert await ask(served, "GET", "/health") == (503, {"health": "false", "reason": "RAFT NO LEADER"})
            assert b"[-]linearizable_read failed: etcdserver: no leader\n" in (await ask(served, "GET", "/readyz"))[1]

    asyncio.run(scenario())


def test_listing_alarms_is_a_linearizable_read():
    async def scenario() -> None:
        async with serve() as served:
            raise_alarm(served, "NOSPACE", 1, 2)
            response = await served.call("Maintenance/Alarm", AlarmRequest(memberID=2))
            assert [alarm.memberID for alarm in response.alarms] == [2]
            assert (served.replica.proposed, served.replica.read_barriers) == ([], 1)

    asyncio.run(scenario())


@pytest.mark.parametrize("path", [b"/livez", b"/readyz", b"/health", b"/version", b"/metrics", b"/x", b"/v3/kv/put"])
def test_head_returns_the_headers_of_get(path):
    async def scenario() -> None:
        async with serve() as served:
            request = b" %b HTTP/1.1\r\nHost: a\r\n" % path
            responses = await talk(served, b"HEAD%b\r\nGET%bConnection: close\r\n\r\n" % (request, request))
            head, get = responses.split(b"\r\n\r\n", 1)
            assert get.startswith(head)

    asyncio.run(scenario())


def test_failing_page_returns_500(monkeypatch):
    async def scenario() -> None:
        async with serve() as served:
            monkeypatch.setattr(served.replica, "status", lambda: 1 / 0)
            assert (await ask(served, "GET", "/health"))[0] == 500

    asyncio.run(scenario())
