"""Deliberate bugs in the client's leases, locks and groups.

A seed of the model does not fix the order of I/O, so each bug names a scripted test.
"""

from typing import Final

from kvclient.api.cancel_scope import CancelScope
from kvclient.api.keep_alive import KeepAlive
from kvclient.api.lease import AsyncLeaseHolder
from kvclient.api.renewal import _Renewal
from kvclient.recipes._queue_cache import Contenders
from kvclient.recipes.group import AsyncGroupMember
from kvclient.recipes.locks import AsyncLeadership, AsyncLock
from kvcommon.lock_keys import may_be_contender

from tests.mutants.mutant import Edit, Mutant

_HOLDING: Final = "tests/client/recipes/test_holding.py"
_KEY_IS_GONE: Final = f"{_HOLDING}::test_holder_learns_within_a_renewal_interval_that_its_key_is_gone"
_SHARED: Final = f"{_HOLDING}::test_shared_holder_has_one_lease_until_its_last_block_ends"
_CROWDS: Final = "tests/client/recipes/test_crowds.py"
_LOST: Final = "tests/client/recipes/test_lost_blocks.py"
_QUIET: Final = "tests/client/test_quiet_clients.py"
_THREADING: Final = "tests/client/recipes/test_threading_lock.py::test_lock_behaves_like_threading_lock"

MUTANTS: Final = (
    Mutant(
        "lets a holder interrupt the cleanup of a lost block",
        Edit(CancelScope._find_working, "if self._is_cleaning_up(task):", "if False:"),
        test=f"{_LOST}::test_cleanup_is_not_interrupted[directly-with_finally]",
    ),
    Mutant(
        "lets a holder hide a loss from its other blocks",
        Edit(KeepAlive.stop, "self._mark_lost()", "pass"),
        test=f"{_HOLDING}::test_long_block_stays_lost_beside_short_ones[asyncio]",
    ),
    Mutant(
        "lets a holder be passed as soon as its key is overwritten",
        Edit(may_be_contender, "version > 1", "False"),
        test="tests/client/recipes/test_locks.py::test_overwritten_key_blocks_others_until_its_lease_ends",
    ),
    Mutant(
        "lets a holder follow its lease and not its key",
        Edit(KeepAlive._check_key, "self.lose_key()", "pass"),
        test=f"{_KEY_IS_GONE}[lock-asyncio]",
    ),
    Mutant(
        "lets a holder trust its key on a stalled node",
        Edit(KeepAlive._read_key, "range_(single_key(key))", "range_(single_key(key), serializable=True)"),
        test=f"{_QUIET}::test_holder_learns_of_a_deletion_that_its_stalled_node_cannot_apply[member]",
    ),
    Mutant(
        "lets a holder back off until its lease has run out",
        Edit(_Renewal._prepare_retry, "self._left_s() / len(self._context.endpoints)", "self._longest_pause_s"),
        test=f"{_QUIET}::test_backoff_costs_no_lease_if_a_node_returns_at_the_last_moment[10]",
    ),
    Mutant(
        "lets a holder accept a key that was created again",
        Edit(KeepAlive._read_key, " and self._create_revision in (0, kv.create_revision)", ""),
        test=f"{_HOLDING}::test_lock_is_lost_if_its_key_is_created_again",
    ),
    Mutant(
        "lets a holder accept the key of a member that replaced it",
        Edit(KeepAlive._read_key, " and kv.lease == self.lease_id", ""),
        test=f"{_KEY_IS_GONE}[member-asyncio]",
    ),
    Mutant(
        "lets a holder forget its key after it has rejoined",
        Edit(AsyncGroupMember._rejoin, "self._require_keep_alive().follow(self._key)", "pass"),
        test=f"{_HOLDING}::test_member_rejoins_each_time_that_its_key_is_deleted",
    ),
    Mutant(
        "lets a holder be released by the first of its blocks",
        Edit(AsyncLeaseHolder._release_after_block, " and not self._is_in_use()", ""),
        test=_SHARED,
    ),
    Mutant(
        "lets a holder start one lease for each concurrent caller",
        Edit(AsyncLeaseHolder._take, "async with self._mutex:", "if True:"),
        test=_SHARED,
    ),
    Mutant(
        "lets a holder keep its place after a cancellation",
        Edit(AsyncLock._enqueue_and_wait, "except BaseException as", "except Exception as"),
        test="tests/client/recipes/test_locks.py::test_lock_cancelled_while_enqueuing_leaves_no_key[kvstore-acquire]",
    ),
    Mutant(
        "lets a holder take one permit too many",
        Edit(AsyncLock._blockers, "len(ahead) == self._limit", "len(ahead) > self._limit"),
        test=f"{_HOLDING}::test_semaphore_refuses_the_first_permit_beyond_its_limit",
    ),
    Mutant(
        "lets a holder in a crowd take one permit too many",
        Edit(Contenders.blocks, "self._all, limit,", "self._all, limit + 1,"),
        test=f"{_CROWDS}::test_crowd_is_admitted_in_order_and_within_the_limits[kvstore]",
    ),
    Mutant(
        "lets a holder in a crowd trust a late copy of its key",
        Edit(AsyncLock._wait_in_cache, "self._require_own_key_first(own.kvs)", "pass"),
        test=f"{_CROWDS}::test_waiter_is_not_admitted_by_a_copy_that_has_missed_its_deletion[kvstore]",
    ),
    Mutant(
        "lets a holder answer locked() from its own state",
        Edit(AsyncLock.locked, "holder is not None", "self._is_acquired"),
        test=_THREADING,
    ),
    Mutant(
        "lets a holder of a leadership acquire it again",
        Edit(AsyncLeadership._enqueue_and_wait, "self._is_unclaimed and ", ""),
        test=_THREADING,
    ),
)
