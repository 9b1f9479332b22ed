"""Password hashing with Argon2id, at a bounded cost to the node.

One thread computes one hash at a time, and rests after a wrong password. A flood of guesses therefore takes at most
half a core and the memory of one hash. Hosts take turns, and so do the connections of a host, so other logins wait for
a few hashes rather than for the whole flood.
"""

import asyncio
import hmac
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeVar

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError

from kvstore.api.errors import TooManyRequests

WAITING_MAX: Final = 1024  # a quarter of the node's limit on unary calls
WAITING_PER_HOST_MAX: Final = 512
WAITING_PER_CONNECTION_MAX: Final = 16
_VERIFIED_MAX: Final = 1024

# Of the equally strong settings in OWASP's Password Storage Cheat Sheet, this one needs the least memory: 7 MiB.
_HASHER: Final = PasswordHasher(time_cost=5, memory_cost=7168, parallelism=1)

T = TypeVar("T")


def hash_password(password: str) -> str:
    """Return a salted hash that includes its parameters. Blocks for some tens of milliseconds."""
    return _HASHER.hash(password)


class Passwords:
    """Hashes and verifies passwords off the event loop. Its methods raise `TooManyRequests` if too many are waiting."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._waiting: Counter[str] = Counter()
        self._locks: dict[str, asyncio.Lock] = {}
        # etcd's clients log in again for every stream, so correct passwords are remembered, as keyed digests.
        self._key = secrets.token_bytes()
        self._verified: set[tuple[str | None, bytes]] = set()

    async def hash(self, password: str, address: str) -> str:
        """Hash a new password for the client at `address`, a `host:port`."""
        return await self._run(address, lambda: hash_password(password))

    async def verify(self, password_hash: str | None, password: str, address: str) -> bool:
        """Return whether the password matches. Failing takes equally long without a hash, to hide which users exist."""
        return await self._run(address, lambda: self._verify(password_hash, password))

    def _verify(self, password_hash: str | None, password: str) -> bool:
        # Even a remembered password waits its turn. A quicker answer would let guesses bypass the queue.
        pair = password_hash, hmac.digest(self._key, password.encode(), "sha256")
        if pair in self._verified:
            return True
        started_s = time.thread_time()
        if password_hash:
            with suppress(VerificationError):
                _HASHER.verify(password_hash, password)
                if len(self._verified) >= _VERIFIED_MAX:
                    self._verified.clear()
                self._verified.add(pair)
                return True
        else:
            hash_password(password)
        time.sleep(time.thread_time() - started_s)
        return False

    async def _run(self, address: str, work: Callable[[], T]) -> T:
        host, connection = f"host {address.rpartition(':')[0]}", f"connection {address}"
        async with (
            self._queue("node", WAITING_MAX) as node_turn,
            self._queue(host, WAITING_PER_HOST_MAX) as host_turn,
            self._queue(connection, WAITING_PER_CONNECTION_MAX) as connection_turn,
            connection_turn,
            host_turn,
            node_turn,
        ):
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    @asynccontextmanager
    async def _queue(self, name: str, limit: int) -> AsyncIterator[asyncio.Lock]:
        """Hold a place in the named queue, and yield the first-come, first-served lock of that queue."""
        if self._waiting[name] >= limit:
            raise TooManyRequests
        self._waiting[name] += 1
        try:
            yield self._locks.setdefault(name, asyncio.Lock())
        finally:
            self._waiting[name] -= 1
            if not self._waiting[name]:
                del self._waiting[name], self._locks[name]
