"""KV.RangeStream: its merged responses equal the response of Range, and all come from one revision."""

from itertools import product

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse, RangeStreamResponse

from kvstore.api import ApiError, Context
from kvstore.api.kv import KvService
from tests.api.fake_replica import FakeReplica
from tests.api.frontend.helpers import Server, rpc_error, serve
from tests.api.helpers import stream_of
from tests.state.helpers import compact, delete, entry, get, put

KEYS = [b"k%d" % number for number in range(7)]


def fill(replica: FakeReplica) -> None:
    for key in KEYS:
        replica.apply(entry(put(key, bytes(400_000))))  # large enough that the keys fill several pages


async def read_pages(server: Server, request: RangeRequest) -> list[RangeResponse]:
    stream = server.channel.unary_stream("/etcdserverpb.KV/RangeStream")(request.SerializeToString())
    return [RangeStreamResponse.FromString(data).range_response async for data in stream]


@pytest.mark.slow
async def test_merged_pages_equal_range() -> None:
    async with serve() as server:
        fill(server.replica)
        assert len(await read_pages(server, get(b"k", b"l"))) > 2
        variants = product((0, -1, 3, 4, 7), ({}, {"revision": 6}, {"keys_only": True}, {"count_only": True}))
        for request in (get(b"k1"), get(b"x", b"y"), *(get(b"k", b"l", limit=n, **more) for n, more in variants)):
            pages = await read_pages(server, request)
            assert all(page == RangeResponse(kvs=page.kvs) for page in pages[:-1])
            merged = RangeResponse.FromString(b"".join(page.SerializeToString() for page in pages))
            assert merged == await server.call("KV/Range", request)


async def test_errors() -> None:
    async with serve() as server:
        for request, code in (
            (get(b""), grpc.StatusCode.INVALID_ARGUMENT),
            (get(b"k", revision=9), grpc.StatusCode.OUT_OF_RANGE),
            (get(b"k", sort_order="DESCEND"), grpc.StatusCode.UNIMPLEMENTED),
            (get(b"k", min_mod_revision=1), grpc.StatusCode.UNIMPLEMENTED),
        ):
            assert (await rpc_error(read_pages(server, request)))[0] == code


async def test_stream_ignores_later_writes_and_fails_once_its_revision_is_compacted() -> None:
    replica = FakeReplica()
    fill(replica)
    fast, slow = (KvService.create(replica).range_stream(stream_of(get(b"k", b"l")), Context()) for _ in range(2))
    pages, _ = [await anext(fast)], await anext(slow)
    replica.apply(entry(delete(b"k", b"l")))
    pages += [page async for page in fast]
    assert [kv.key for page in pages for kv in page.range_response.kvs] == KEYS
    assert pages[-1].range_response.header.revision == 1 + len(KEYS)
    assert replica.read_index_requests == 2, "one ReadIndex wait per stream, not per page"
    replica.apply(entry(compact(9)))  # the revision of the delete
    with pytest.raises(ApiError, match="compacted"):
        await anext(slow)
