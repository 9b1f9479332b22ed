"""Clients act on the reasons of kvstore's own errors, so rewording those errors changes nothing."""

import asyncio
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvclient import Get, Put
from kvclient.errors import ClusterChanged, TooExpensive
from kvproto.error_details import ErrorDetails

from kvstore.api import errors as api_errors
from kvstore.api.frontend.admission import Dispatcher
from kvstore.state import errors as state_errors
from kvstore.state.response_cache import decode_result, encode_result
from kvstore.state.results import Rejection

pytestmark = pytest.mark.kv_cluster(nodes=1)
on_both_transports = pytest.mark.parametrize("exactly_once", [False, True], ids=["unary", "session"])


@pytest.fixture
def reworded(virtual_cluster, monkeypatch):
    """Provide a cluster whose errors all have the same text."""
    create = state_errors.ApiError.__init__
    monkeypatch.setattr(state_errors.ApiError, "__init__", lambda error, code, _text: create(error, code, "reworded"))
    return virtual_cluster


def refuse_next_call(monkeypatch, error: Exception) -> list[Exception]:
    """Return a list that holds `error` until it has been raised."""
    admit = Dispatcher.admit
    unraised = [error]

    async def refuse(*arguments) -> None:
        if unraised:
            raise unraised.pop()
        await admit(*arguments)

    monkeypatch.setattr(Dispatcher, "admit", refuse)
    return unraised


@pytest.mark.parametrize(
    "create_error",
    [
        api_errors.NotProposed,
        lambda: api_errors.NotReady("stopping", rpc_can_write=True),
        lambda: api_errors.CannotApply("the disk is full"),
    ],
)
async def test_write_that_was_not_proposed_is_retried(reworded, monkeypatch, create_error):
    unraised = refuse_next_call(monkeypatch, create_error())
    await reworded.client(exactly_once=False).auth.add_role("reader")
    assert not unraised


@on_both_transports
async def test_client_learns_the_id_of_a_new_cluster(reworded, exactly_once):
    client = reworded.client(exactly_once=exactly_once)
    client._context.cluster.id = 7
    with pytest.raises(ClusterChanged):
        await client.put("k", "refused")
    await client.put("k", "accepted")
    assert (await client.get("k")).version == 1


@on_both_transports
@pytest.mark.parametrize("writes", [[], [Put("other", "")]], ids=["read", "write"])
async def test_expensive_request_is_a_definite_rejection(reworded, monkeypatch, exactly_once, writes):
    client = reworded.client(exactly_once=exactly_once)
    await client.put("k", bytes(100_000))
    monkeypatch.setattr("kvstore.state.limits.cost_budget.READ_BYTES_MAX", 1000)
    with pytest.raises(TooExpensive, match="reworded"):
        await client.txn().then(*[Get("k", prefix=True)] * 100, *writes).commit()


@pytest.mark.parametrize("path", ["/v3/kv/range", "/v3/watch"])
async def test_json_error_has_the_reason(reworded, monkeypatch, path):
    refuse_next_call(monkeypatch, api_errors.ClusterIdMismatch(expected=1, actual=0xAB))
    reader, writer = await asyncio.open_connection(*reworded.endpoint(1).split(":"))
    writer.write(
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{{}}".encode()
    )
    response = await reader.read()
    writer.close()
    body = json.loads(response[response.index(b"{") : response.rindex(b"}") + 1])
    (info,) = body.get("details") or body["error"]["details"]
    assert (info["reason"], info["metadata"]) == ("CLUSTER_CHANGED", {"cluster_id": "ab"})


def test_retry_gets_the_same_reason_from_the_response_cache():
    for kind in state_errors.RequestRejected.__subclasses__():
        rejection = Rejection(kind.code, getattr(kind, "message", "reworded"), reason=kind.details.reason)
        assert decode_result(*encode_result(rejection)) == rejection


@given(st.binary())
def test_malformed_details_are_ignored(trailer):
    assert ErrorDetails.from_trailer(trailer) == ErrorDetails()
