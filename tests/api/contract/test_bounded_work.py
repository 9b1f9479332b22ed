"""The largest message that fits costs a bounded amount of work between two pauses, whichever of its lists is long.

The lists come from the descriptors. Work is the number of function calls, which is also the scheduler's clock here.
"""

import asyncio
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import RequestOp, TxnRequest
from kvproto.methods import PATHS
from kvproto.session_pb2 import ClientBatch

from kvstore.api.frontend.admission import MESSAGE_BYTES_MAX
from kvstore.api.frontend.gateway.json_codec import JSON_ITEMS_MAX
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.api.frontend.item_count import is_repeated
from kvstore.callers import Scheduler
from kvstore.state.limits.state_limits import TXN_TOTAL_OPERATIONS_MAX
from kvstore.system.varint import field_prefix
from tests.api.auth.helpers import secured_node
from tests.api.contract.ways import Ways
from tests.callers.every_call import Case, served_methods
from tests.state.helpers import get, put, txn
from tests.waiting import until

CALL_S = 1e-6
WORK_MAX = 10 * TXN_TOTAL_OPERATIONS_MAX  # enough to validate the largest transaction, which is one step
REFUSAL_WORK_MAX = 30_000  # a few slices
Path = tuple[Any, ...]

pytestmark = pytest.mark.slow


class CountingScheduler(Scheduler):
    def __init__(self) -> None:
        self.work = self.longest_work = 0
        super().__init__(clock=lambda: self.work * CALL_S)

    def _count(self, _frame: object, event: str, _argument: object) -> None:
        self.work += event in ("call", "c_call")

    def run_slice(self, account, work, *arguments):
        before = self.work
        sys.setprofile(self._count)
        try:
            return super().run_slice(account, work, *arguments)
        finally:
            sys.setprofile(None)
            self.longest_work = max(self.longest_work, self.work - before)


@pytest.fixture(autouse=True)
def count_work(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.api.frontend.listener.Scheduler", CountingScheduler)


def paths_to_lists(descriptor: Any, parents: Path = ()) -> Iterator[Path]:
    """Yield the fields that lead to each list. A message that can contain itself does so once."""
    for field in descriptor.fields:
        if is_repeated(field):
            yield (*parents, field)
        if field.message_type and field.message_type not in [parent.message_type for parent in parents[:-2]]:
            yield from paths_to_lists(field.message_type, (*parents, field))


def items_of(field: Any, session: int) -> Iterator[Any]:
    """Yield the smallest items that are worth looking at: one of each kind of operation, or one with a key."""
    if field.message_type is None:
        yield {field.TYPE_BYTES: b"a/k", field.TYPE_STRING: "url"}.get(field.type, 1)
    elif field.message_type is RequestOp.DESCRIPTOR:
        yield {"request_range": {"key": b"k"}}
        yield {"request_increment": {"key": b"k"}}
    elif field.message_type is Entry.DESCRIPTOR:
        yield {"session": session, "sequence": 1}
    else:
        yield {"key": b"k"} if "key" in field.message_type.fields_by_name else {}


def largest_messages(path: Path, session: int, items_max: int = MESSAGE_BYTES_MAX) -> Iterator[bytes]:
    *parents, last = path
    for item in items_of(last, session):
        one = last.containing_type._concrete_class(**{last.name: [item]}).SerializeToString()
        data = one * min(items_max, (MESSAGE_BYTES_MAX - 1000) // max(len(one), 6))
        for field in reversed(parents):
            if field.message_type is Entry.DESCRIPTOR:
                data += Entry(session=session, sequence=1).SerializeToString()
            data = field_prefix([field.number], len(data)) + data
        yield data


async def longest_work(node, sending) -> int:
    """Let the node do all that it can without a quorum, and hang up. Return the work of its longest slice."""
    scheduler, before = node.frontend.scheduler, None
    scheduler.longest_work = 0
    async with sending:
        while scheduler.work != before:
            before = scheduler.work
            await asyncio.sleep(0.05)
    await until(lambda: not (scheduler.held_bytes or node.frontend.streams or node.frontend.in_flight))
    return scheduler.longest_work


async def client_without_quorum(node) -> Ways:
    await (client := Ways(node.port)).set_up(node)
    node.lose_quorum()  # or the fake replica would apply a write within the slice of its call
    return client


LISTS = [(method, path) for method in served_methods() for path in paths_to_lists(method.request_class.DESCRIPTOR)]


def name_of(method, path: Path) -> str:
    return ".".join([method.name, *(field.name for field in path)])


@pytest.mark.long
@pytest.mark.parametrize("user", ["nobody", pytest.param("root", marks=pytest.mark.release("fuzzers"))])
async def test_message_with_the_longest_list_is_not_walked(user):
    async with secured_node() as node:
        client, work = await client_without_quorum(node), {}
        for method, path in LISTS:
            for number, data in enumerate(largest_messages(path, client.session_of(user))):
                work[name_of(method, path), number] = await longest_work(node, client.sending(user, method.path, data))
    assert min(work.values()) > 0
    assert {name: count for name, count in work.items() if count > REFUSAL_WORK_MAX} == {}


@pytest.mark.release("fuzzers")
@pytest.mark.parametrize(
    ("method", "path"), [pytest.param(*one, id=name_of(*one)) for one in LISTS if one[0].path in ROUTES.values()]
)
async def test_json_with_the_longest_list_is_decoded_in_slices(method, path):
    request = method.request_class.FromString(next(largest_messages(path, 0, JSON_ITEMS_MAX // 4)))
    async with secured_node() as node:
        client = await client_without_quorum(node)
        assert await longest_work(node, client.started("nobody", Case("", "json", method, request))) < WORK_MAX


def wide(operation) -> TxnRequest:
    """Return about the largest valid transaction."""
    leaves = [txn(success=[operation(b"a/%d.%d" % (i, j)) for j in range(64)]) for i in range(600)]
    return txn(success=[txn(success=leaves[n::25]) for n in range(25)])


def deep(operation) -> TxnRequest:
    request = txn(success=[operation(b"a/k")])
    for _ in range(45):
        request = txn(success=[request])
    return request


@pytest.mark.long
@pytest.mark.parametrize("user", ["nobody", "alice"])
@pytest.mark.parametrize("shape", [wide, deep])
@pytest.mark.parametrize("operation", [put, get])
async def test_message_full_of_nested_transactions_is_checked_one_at_a_time(operation, shape, user):
    request = shape(operation)
    async with secured_node() as node:
        client = await client_without_quorum(node)
        numbers = range(1, min(100, MESSAGE_BYTES_MAX // (request.ByteSize() + 20)) + 1)
        if operation is put:
            many = ClientBatch(
                entries=[Entry(session=client.session_of(user), sequence=n, txn=request) for n in numbers]
            )
        else:
            many = ClientBatch(reads=[{"read_id": n, "txn": request} for n in numbers])
        for path, message in (("KV/Txn", request), (PATHS["Session/Stream"], many)):
            assert await longest_work(node, client.sending(user, path, message.SerializeToString())) < WORK_MAX, path


async def test_user_without_a_role_is_refused_400_000_operations_by_their_number():
    request = TxnRequest.FromString(txn(failure=[get(b"")]).SerializeToString() * 400_000)
    request.success.add(request_put=put(b"k", bytes(480_000)))  # a denser message is refused before it is parsed
    async with secured_node() as node:
        await (client := Ways(node.port)).set_up(node)
        for send in (client.unary, client.in_session):
            assert (await send("nobody", request))[1] == "etcdserver: too many operations in txn request"
        assert node.frontend.scheduler.longest_work < REFUSAL_WORK_MAX
