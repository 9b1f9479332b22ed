"""Password hashing with Argon2id, at a bounded cost to the node.

One thread computes one hash at a time, and after a wrong password it sleeps for the CPU time that the hash took. A
flood of guesses therefore takes at most half a core and the memory of one hash.

Client hosts take turns at the thread. Within a host the user names take turns, and within a user name the connections
do. Other logins thus wait for a few hashes rather than for the whole flood.
"""

import asyncio
import hmac
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Final

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError

from kvstore.api.errors import TooManyLogins

WAITING_MAX: Final = 1024  # a quarter of the node's limit on unary calls
WAITING_PER_CONNECTION_MAX: Final = 16
_REMEMBERED_PASSWORDS_MAX: Final = 1024

# Of the equally strong settings in OWASP's Password Storage Cheat Sheet, this one needs the least memory: 7 MiB.
_HASHER: Final = PasswordHasher(time_cost=5, memory_cost=7168, parallelism=1)


def hash_password(password: str) -> str:
    """Return a salted hash that includes its parameters. Blocks for some tens of milliseconds."""
    return _HASHER.hash(password)


class PasswordChecker:
    """Hashes and verifies passwords off the event loop."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._waiting: Counter[tuple[str, ...]] = Counter()
        self._locks: defaultdict[tuple[str, ...], asyncio.Lock] = defaultdict(asyncio.Lock)
        # etcd's clients log in again for every stream, so correct passwords are remembered, as keyed digests.
        self._digest_key = secrets.token_bytes()
        self._verified: set[tuple[str | None, bytes]] = set()

    @asynccontextmanager
    async def wait_in_queue(self, address: str, user: str) -> AsyncIterator[None]:
        """Wait until the client at `address`, a `host:port`, may call `hash` or `verify` for `user`.

        Raises:
            TooManyLogins: If too many logins are waiting for this connection, user name or host, or in total.
        """
        host = address.rpartition(":")[0]
        limits = {  # only the head of each queue moves on to the next one
            ("connection", address): WAITING_PER_CONNECTION_MAX,
            ("user", host, user): WAITING_MAX // 4,
            ("host", host): WAITING_MAX // 2,
            ("node",): WAITING_MAX,
        }
        if any(self._waiting[queue] >= limit for queue, limit in limits.items()):
            raise TooManyLogins
        self._waiting.update(limits.keys())
        connection_lock, user_lock, host_lock, node_lock = (self._locks[queue] for queue in limits)
        try:
            async with connection_lock, user_lock, host_lock, node_lock:
                yield
        finally:
            for queue in limits:
                self._waiting[queue] -= 1
                if not self._waiting[queue]:
                    del self._waiting[queue], self._locks[queue]

    async def hash(self, password: str) -> str:
        """Hash a new password."""
        return await asyncio.wrap_future(self._thread.submit(hash_password, password))

    async def verify(self, password_hash: str | None, password: str) -> bool:
        """Return whether the password matches.

        For an unknown user, `password_hash` is None. That takes as long as a wrong password, to hide which users exist.
        """
        return await asyncio.wrap_future(self._thread.submit(self._verify, password_hash, password))

    def _verify(self, password_hash: str | None, password: str) -> bool:
        # Even a remembered password waits its turn. Otherwise an attacker could test guesses without waiting: any
        # guess that was not answered at once would be wrong.
        pair = password_hash, hmac.digest(self._digest_key, password.encode(), "sha256")
        if pair in self._verified:
            return True
        started_s = time.thread_time()
        if password_hash:
            with suppress(VerificationError):
                _HASHER.verify(password_hash, password)
                if len(self._verified) >= _REMEMBERED_PASSWORDS_MAX:
                    self._verified.clear()
                self._verified.add(pair)
                return True
        else:
            hash_password(password)
        time.sleep(time.thread_time() - started_s)
        return False
