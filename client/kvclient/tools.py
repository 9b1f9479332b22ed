"""What the project's own programs, such as `kv-client`, need beyond the documented client.

Those programs may also import `kvclient.errors`, `kvclient.model`, `kvclient.options` and `kvclient.shared`. None of
this is promised to applications. Importing this module, unlike `from kvclient import Client`, leaves out the features
that a short command does not use.
"""

# ruff: noqa: SLF001  # this module is the one place where the programs reach into the client

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar, Unpack

from kvproto.etcd import rpc_pb2 as rpc

from kvclient import api, blocking, model, recipes
from kvclient._connection import calls
from kvclient._connection.retry import CONNECTION_FAILURES, MESSAGE_TOO_LARGE, PERMISSION_DENIED, to_error
from kvclient.blocking._base import run_inline
from kvclient.blocking.client import Client
from kvclient.errors import KvError
from kvclient.model.keys import KeyRange
from kvclient.model.results import RangeResult, TxnResult
from kvclient.model.transaction import TransactionBuilder
from kvclient.options import ClientOptions
from kvclient.recipes._swap import swap_call

__all__ = ["CONNECTION_FAILURES", "MESSAGE_TOO_LARGE", "PERMISSION_DENIED", "CommandClient", "Holding", "stream_count"]

T = TypeVar("T")


class CommandClient(Client[bytes]):
    """The client of one shell command. It opens a session only to write, and does not move to the leader."""

    def __init__(self, endpoints: str | Sequence[str], **options: Unpack[ClientOptions]) -> None:
        super().__init__(endpoints, **options)
        self._inner._context.is_transient = True

    def read_keys(self, keys: Sequence[bytes], *, revision: int, serializable: bool) -> RangeResult:
        """Read as `get_many` does, but also return the store's revision, as the read of a range does."""
        connections = self._inner._connections
        return self._run(api.reads.read_keys(connections, keys, revision=revision, serializable=serializable))

    def readable_ranges(self) -> list[KeyRange] | None:
        """Return the key ranges that the user may read, or None if they cannot be found out."""
        return self._run(api.reads.readable_ranges(self._inner._connections))

    def swap(self, key: bytes, expected: bytes | None, new: bytes, *, keep_ttl: bool) -> TxnResult:
        """Do the same as `compare_and_swap`, but return the transaction's result, which has the key on a mismatch."""
        return self._call(swap_call(key, expected, new, keep_ttl=keep_ttl, reads_on_mismatch=True))

    def commit(self, transaction: TransactionBuilder, *, if_empty: Sequence[KeyRange] = ()) -> TxnResult | None:
        """Commit `transaction`, unless one of the ranges `if_empty` has a key. In that case, return None."""
        call = calls.transaction(transaction)
        if not if_empty:
            return self._call(call)

        def parse(response: rpc.TxnResponse) -> TxnResult | None:
            if not response.succeeded:
                return None
            return replace(call.parse(response.responses[0].response_txn), revision=response.header.revision)

        assert isinstance(call.request, rpc.TxnRequest)
        request = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=call.request)])
        for start, end in if_empty:
            request.compare.add(key=start, range_end=end, target="VERSION", result="EQUAL", version=0)
        return self._call(calls.Call(calls.TXN_METHOD, request, rpc.TxnResponse, parse, is_read=False))

    def list_locks(self, prefix: bytes) -> "tuple[dict[bytes, list[model.reports.Contender]], list[bytes]]":
        """Return the contenders of each lock under `prefix`, and the names of the locks that are partly unreadable."""
        return self._run(recipes.lock_list.read_queues(self._inner._connections, prefix))

    def report_lock_waits(self, report: Callable[[str], None], *, after_s: float) -> None:
        """Have `report` called with a line about the holder, once a caller has waited for a lock for `after_s`."""
        self._inner._context.on_lock_wait = report
        self._inner._context.lock_wait_quiet_s = after_s

    def end_first_contact(self) -> None:
        """Stop allowing a lock's acquisition extra time to connect and to log in."""
        self._inner._context.first_contact_s = 0

    def _call(self, call: calls.Call[T]) -> T:
        return run_inline(partial(self._inner._run, call, None))


class Holding:
    """The state of a held lock, leadership or membership, for a program that must stop its work before that ends.

    Attributes:
        subject: How messages refer to what is held, such as "the lock jobs". Empty for a membership.
        release: Releases what is held.
    """

    def __init__(self, holder: "blocking.api.LeaseHolder") -> None:
        self._holder = holder._inner
        self.subject = self._holder._require_keep_alive().subject
        self.release = holder.release

    @property
    def ttl_s(self) -> float:
        """The TTL of the lease."""
        return self._holder._ttl_s

    def held_until(self) -> float:
        """Return the earliest time on `since_boot` at which the lease can expire, or 0 once the holding is lost."""
        return self._holder._held_until()

    def loss(self) -> KvError | None:
        """Return why the holding was lost, or None."""
        return self._holder.loss_error()

    def renewal_error(self) -> KvError | None:
        """Return why the lease's renewals are failing, or None."""
        failure = self._holder._require_keep_alive().renewal_failure
        return to_error(failure) if failure else None


def stream_count(watch: "blocking.api.Watch") -> int:
    """Return how many times a server has accepted `watch`. The count grows with each reconnection."""
    return watch._inner._cursor.stream_count
