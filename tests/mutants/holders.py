"""Deliberate bugs in the client's leases, locks and groups, which the model of `test_holding.py` must find."""

from typing import Final

from kvclient.api.lease import AsyncLeaseHolder, KeepAlive
from kvclient.recipes.group import AsyncGroupMember
from kvclient.recipes.locks import AsyncLeadership, AsyncLock
from kvclient.recipes.semaphore import _Permit

from tests.mutants.mutant import Edit, Mutant

_MODEL: Final = "tests/client/recipes/test_holding.py::test_holders_follow_the_model"
_THREADING: Final = "tests/client/recipes/test_threading_lock.py::test_lock_behaves_like_threading_lock"

MUTANTS: Final = (
    Mutant(
        "lets a holder follow its lease and not its key",
        Edit(KeepAlive._check_key, "self.lose_key()", "pass"),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder accept a key that was created again",
        Edit(KeepAlive._check_key, " or self._create_revision not in (0, kv.create_revision)", ""),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder accept the key of a member that replaced it",
        Edit(KeepAlive._check_key, " or kv.lease != self.lease_id", ""),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder forget its key after it has rejoined",
        Edit(AsyncGroupMember._rejoin, "self._require_keep_alive().follow(self._key)", "pass"),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder be released by the first of its blocks",
        Edit(AsyncLeaseHolder._release_after_block, " and not self._is_in_use()", ""),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder start one lease for each concurrent caller",
        Edit(AsyncLeaseHolder._take, "async with self._mutex:", "if True:"),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder keep its place after a cancellation",
        Edit(AsyncLock._enqueue_and_wait, "except BaseException as", "except Exception as"),
        test=_MODEL,
    ),
    Mutant(
        "lets a holder take one permit too many",
        Edit(_Permit._blockers, "len(ahead) == self._lookahead", "len(ahead) > self._lookahead"),
        test=_MODEL,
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
