"""Differential test of the KV and Lease APIs: a real etcd and a kvstore node get the same random requests.

Response fields, revisions, error codes and error messages must all match.
"""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from pathlib import Path
from random import Random

import grpc
import pytest
from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.state.transactions.intervals import interval
from tests.client.etcd import etcd
from tests.e2e.clusters import call_rpc, run_cluster
from tests.seeds import fresh
from tests.state.helpers import op as to_request_op

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcd"), pytest.mark.release("parity")]

BATCH_SIZE = 500
EDGE_CASE_KEYS = [b"a", b"a\0", b"aa", b"ab", b"\0", b"\xff", b"\xff\xff"]
KEYS = [*EDGE_CASE_KEYS * 2, *(b"k%02d" % number for number in range(50))]
RANGE_ENDS = [b"\0", *KEYS]
VALUES = [b"", b"1", b"2", b"10", b"\xff\0"]
LEASES = [1, 2, 3, -4, 2**62]
SORTED_BY = ["key", "version", "create_revision", "mod_revision", "value"]  # indexed by SortTarget
COMPARE_OPERATOR_COUNT = 4
COMPARE_TARGET_COUNT = 5

METHODS = {
    rpc.RangeRequest: "KV/Range",
    rpc.PutRequest: "KV/Put",
    rpc.DeleteRangeRequest: "KV/DeleteRange",
    rpc.TxnRequest: "KV/Txn",
    rpc.CompactionRequest: "KV/Compact",
    rpc.LeaseGrantRequest: "Lease/LeaseGrant",
    rpc.LeaseRevokeRequest: "Lease/LeaseRevoke",
    rpc.LeaseTimeToLiveRequest: "Lease/LeaseTimeToLive",
    rpc.LeaseLeasesRequest: "Lease/LeaseLeases",
}


class RequestGenerator:
    """Generates random requests on a small key space, with revisions near `revision`."""

    def __init__(self, rng: Random, *, revision: int) -> None:
        self._rng = rng
        self._revision = revision

    def any(self) -> Message:
        kind = self._rng.choices(
            (self.range, self.put, self.delete, self.txn, self.compact, self.lease), weights=(15, 20, 6, 50, 1, 8)
        )[0]
        return kind()

    def range(self) -> rpc.RangeRequest:
        rng = self._rng
        request = rpc.RangeRequest(key=self._key(), range_end=self._range_end(), serializable=self._one_in(2))
        if self._one_in(12):
            request.revision = self._any_revision()
        if self._one_in(2):
            request.limit = rng.choice([1, 2, 3, -1])
        if self._one_in(2):
            request.sort_order = rng.choice([request.NONE, request.ASCEND, request.DESCEND])
            # With a limit but no sort order, etcd sorts only the first keys that it reads, so sort by key then.
            request.sort_target = (
                rng.randrange(len(SORTED_BY)) if request.sort_order or not request.limit else request.KEY
            )
        if self._one_in(4):
            bound = rng.choice(["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"])
            setattr(request, bound, self._any_revision())
        request.keys_only, request.count_only = self._one_in(8), self._one_in(8)
        return request

    def put(self) -> rpc.PutRequest:
        request = rpc.PutRequest(key=self._key(), value=self._rng.choice(VALUES), prev_kv=self._one_in(3))
        if self._one_in(15):
            request.lease = self._rng.choice(LEASES)
        if self._one_in(50):
            request.ignore_value = True
            request.value = b"" if self._rng.random() < 0.8 else b"x"
        if self._one_in(50):
            request.ignore_lease = True
            request.lease = 0 if self._rng.random() < 0.8 else 1
        return request

    def delete(self) -> rpc.DeleteRangeRequest:
        return rpc.DeleteRangeRequest(key=self._key(), range_end=self._range_end(), prev_kv=self._one_in(3))

    def txn(self) -> rpc.TxnRequest:
        """Return a transaction. Those that mix puts and deletes stay small, or most would fail on duplicate keys."""
        if self._one_in(3):
            return self._txn([self.range, self.put, self.delete], operations_max=3, depth=2)
        return self._txn([self.range, self._rng.choice([self.put, self.delete])], operations_max=12, depth=1)

    def _txn(self, kinds: list[Callable[[], Message]], *, operations_max: int, depth: int) -> rpc.TxnRequest:
        rng = self._rng

        def branch() -> list[rpc.RequestOp]:
            nested = [lambda: self._txn(kinds, operations_max=operations_max // 2, depth=depth - 1)] if depth else []
            return [to_request_op(rng.choice([*kinds * 2, *nested])()) for _ in range(rng.randint(0, operations_max))]

        compares = [self._compare() for _ in range(rng.choice([0, 1, 1, 2]))]
        return rpc.TxnRequest(compare=compares, success=branch(), failure=branch())

    def compact(self) -> rpc.CompactionRequest:
        return rpc.CompactionRequest(revision=self._any_revision() or 1, physical=self._one_in(3))

    def lease(self) -> Message:
        rng = self._rng
        lease = rng.choice(LEASES)
        match rng.randrange(8):
            case 0 | 1 | 2:
                # No lease expires during the test. The last TTL exceeds etcd's maximum.
                return rpc.LeaseGrantRequest(ID=lease, TTL=rng.choice([100_000, 200_000, 9_000_000_001]))
            case 3 | 4:
                return rpc.LeaseRevokeRequest(ID=lease)
            case 5:
                return rpc.LeaseLeasesRequest()
            case _:
                return rpc.LeaseTimeToLiveRequest(ID=lease, keys=rng.random() < 0.7)

    def _compare(self) -> rpc.Compare:
        rng = self._rng
        compare = rpc.Compare(
            result=rng.randrange(COMPARE_OPERATOR_COUNT),
            target=rng.randrange(COMPARE_TARGET_COUNT),
            key=self._key(),
            range_end=self._range_end(),
        )
        match rng.randrange(6):  # the operand need not fit the target, and 5 leaves it unset
            case 0:
                compare.version = rng.randrange(4)
            case 1:
                compare.create_revision = self._any_revision()
            case 2:
                compare.mod_revision = self._any_revision()
            case 3:
                compare.value = rng.choice(VALUES)
            case 4:
                compare.lease = rng.choice(LEASES)
        return compare

    def _key(self) -> bytes:
        return b"" if self._one_in(2000) else self._rng.choice(KEYS)

    def _range_end(self) -> bytes:
        return self._rng.choice(RANGE_ENDS) if self._one_in(3) else b""

    def _any_revision(self) -> int:
        near = self._revision + self._rng.randint(-2 * BATCH_SIZE, BATCH_SIZE)
        return self._rng.choice([0, 1, -1, near, near, near, near])

    def _one_in(self, n: int) -> bool:
        return self._rng.randrange(n) == 0


def is_known_difference(request: Message) -> bool:
    """Return whether a transaction may put and delete one key in a way that kvstore rejects but etcd overlooks.

    etcd misses the overlap if a nested transaction makes the put, or if the deleted range has no upper bound.
    """
    if not isinstance(request, rpc.TxnRequest):
        return False
    return any(
        put.request_put.key in interval(other.request_delete_range.key, other.request_delete_range.range_end)
        and (nested or other.request_delete_range.range_end == b"\0")
        for branch in (request.success, request.failure)
        for put, nested in _flatten(branch)
        for other, _ in _flatten(branch)
        if put.HasField("request_put") and other.HasField("request_delete_range")
    )


def _flatten(branch: Iterable[rpc.RequestOp], *, nested: bool = False) -> Iterator[tuple[rpc.RequestOp, bool]]:
    """Yield the operations at every depth, each with whether it is in a nested transaction."""
    for operation in branch:
        yield operation, nested
        if operation.HasField("request_txn"):
            yield from _flatten([*operation.request_txn.success, *operation.request_txn.failure], nested=True)


class ServerTimeout(Exception):
    """A server timed out, so the request's outcome is unknown and the two stores may have diverged."""


def _send(channel: grpc.Channel, request: Message) -> Message | tuple[str, str]:
    """Return the normalized response, or the error's code and message."""
    try:
        response = call_rpc(channel, METHODS[type(request)], request)
    except grpc.RpcError as error:
        if "request timed out" in error.details():
            raise ServerTimeout(error.details()) from error
        return error.code().name, error.details()
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    _normalize(request, response)
    return response


def _send_all(channel: grpc.Channel, requests: list[Message]) -> list[Message | tuple[str, str]]:
    return [_send(channel, request) for request in requests]


def _normalize(request: Message, response: Message) -> None:
    """Remove details that etcd leaves unspecified: the order of ties and the exact remaining TTL."""
    match response:
        case rpc.RangeResponse():
            _normalize_order(request, response)
        case rpc.TxnResponse():
            branch = request.success if response.succeeded else request.failure
            for operation, result in zip(branch, response.responses, strict=True):
                _normalize(
                    getattr(operation, str(operation.WhichOneof("request"))),
                    getattr(result, str(result.WhichOneof("response"))),
                )
        case rpc.LeaseTimeToLiveResponse():
            response.TTL = min(response.TTL, 1)
            response.keys.sort()
        case rpc.LeaseLeasesResponse():
            response.leases.sort(key=attrgetter("ID"))


def _normalize_order(request: rpc.RangeRequest, response: rpc.RangeResponse) -> None:
    if request.sort_target == request.KEY:
        return
    field = SORTED_BY[request.sort_target]
    if not (request.keys_only and field == "value"):
        order = [getattr(kv, field) for kv in response.kvs]
        assert order == sorted(order, reverse=request.sort_order == request.DESCEND)
    if response.more:  # the limit may fall between ties, so only the sort field is comparable
        for kv in response.kvs:
            sort_value = getattr(kv, field)
            kv.Clear()
            setattr(kv, field, sort_value)
    response.kvs.sort(key=attrgetter("key"))


def _compare_servers(directory: Path, *, operations: int, seed: int) -> None:
    rng = Random(seed)
    with (
        etcd() as reference,
        run_cluster(directory, nodes=1) as cluster,
        grpc.insecure_channel(reference.endpoint(1)) as etcd_channel,
        grpc.insecure_channel(cluster.endpoint(1)) as kvstore_channel,
        ThreadPoolExecutor(2) as pool,
    ):
        while operations > 0:
            revision = call_rpc(etcd_channel, "KV/Range", rpc.RangeRequest(key=b"a")).header.revision
            generator = RequestGenerator(rng, revision=revision)
            candidates = (generator.any() for _ in range(BATCH_SIZE))
            batch = [request for request in candidates if not is_known_difference(request)]
            expected, actual = pool.map(_send_all, (etcd_channel, kvstore_channel), (batch, batch))
            for index, request in enumerate(batch):
                assert actual[index] == expected[index], f"after {batch[max(0, index - 2) : index]}: {request}"
            operations -= sum(map(_count_operations, expected))


def _count_operations(result: Message | tuple[str, str]) -> int:
    if not isinstance(result, rpc.TxnResponse):
        return 1
    return 1 + sum(_count_operations(getattr(item, str(item.WhichOneof("response")))) for item in result.responses)


@pytest.mark.parametrize("seed", [fresh("parity")])
def test_responses_match_etcd(tmp_path: Path, seed: int) -> None:
    _compare_servers(tmp_path, operations=8_000, seed=seed)
