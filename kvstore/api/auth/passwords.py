"""Password hashing with Argon2id, at a bounded cost to the node.

One thread computes one hash at a time, and after a wrong password it sleeps for the CPU time that the hash took. A
flood of guesses therefore takes at most half a core and the memory of one hash.

Client hosts take turns at the thread. Within a host, the connection with the fewest failed and waiting logins goes
first, and then the user name with the fewest waiting. Other logins thus wait for a few hashes, not for the whole flood.

A correct password is remembered, and needs no hash the next time. Such a login still waits for those ahead of it, or an
attacker could tell that every guess which is not answered at once is wrong. But it holds up nobody behind it, so a
fleet that reconnects logs in all at once.
"""

import asyncio
import hmac
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError

from kvstore.callers import Account

_REMEMBERED_PASSWORDS_MAX: Final = 1024

# Of the equally strong settings in OWASP's Password Storage Cheat Sheet, this one needs the least memory: 7 MiB.
_HASHER: Final = PasswordHasher(time_cost=5, memory_cost=7168, parallelism=1)


def hash_password(password: str) -> str:
    """Return a salted hash that includes its parameters. Blocks for some tens of milliseconds."""
    return _HASHER.hash(password)


class _Login(NamedTuple):
    account: Account
    user: str
    needs_thread: Callable[[], bool]
    turn: "asyncio.Future[None]"


class PasswordChecker:
    """Hashes and verifies passwords off the event loop."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._waiting: dict[str, dict[_Login, None]] = {}  # by host, the next one first
        self._running: _Login | None = None
        self._failures: WeakKeyDictionary[Account, int] = WeakKeyDictionary()
        # etcd's clients log in again for every stream, so correct passwords are remembered, as keyed digests.
        self._digest_key = secrets.token_bytes()
        self._verified: set[tuple[str | None, bytes]] = set()

    @asynccontextmanager
    async def wait_in_queue(
        self, account: Account, user: str, *, needs_thread: Callable[[], bool] = lambda: True
    ) -> AsyncIterator[bool]:
        """Wait for a turn to call `hash` or `verify` for `user`. The connection's account bounds how many wait.

        Yields:
            What `needs_thread` returned when the turn came. If False, the turn has already passed to the next login.
        """
        login = _Login(account, user, needs_thread, asyncio.get_running_loop().create_future())
        self._waiting.setdefault(account.host, {})[login] = None
        try:
            if self._running is None:
                self._call_next()
            await login.turn
            yield self._running is login
        finally:
            self._dequeue(login)
            if self._running is login:
                self._call_next()

    def _call_next(self) -> None:
        """Give the turn to one login after another, until one needs the thread."""
        self._running = None
        while self._waiting:
            host = next(iter(self._waiting))
            logins = self._waiting[host] = self._waiting.pop(host)  # the host moves to the end
            for login in self._sort(list(logins)):
                self._dequeue(login)
                if login.turn.cancelled():
                    continue
                login.turn.set_result(None)
                if login.needs_thread():
                    self._running = login
                    return

    def _dequeue(self, login: _Login) -> None:
        logins = self._waiting.get(login.account.host, {})
        logins.pop(login, None)
        if not logins:
            self._waiting.pop(login.account.host, None)

    def _sort(self, logins: list[_Login]) -> list[_Login]:
        by_account = Counter(login.account for login in logins)
        by_user = Counter(login.user for login in logins)
        by_account.update({account: self._failures.get(account, 0) for account in by_account})
        return sorted(logins, key=lambda login: (by_account[login.account], by_user[login.user]))

    def is_remembered(self, password_hash: str | None, password: str) -> bool:
        """Return whether `verify` has found the password correct. Act on this only in a login's turn."""
        return (password_hash, self._digest(password)) in self._verified

    def _digest(self, password: str) -> bytes:
        return hmac.digest(self._digest_key, password.encode(), "sha256")

    async def hash(self, password: str) -> str:
        """Hash a new password."""
        return await asyncio.wrap_future(self._thread.submit(hash_password, password))

    async def verify(self, password_hash: str | None, password: str) -> bool:
        """Return whether the password matches.

        For an unknown user, `password_hash` is None. That takes as long as a wrong password, to hide which users exist.
        """
        is_correct = await asyncio.wrap_future(self._thread.submit(self._verify, password_hash, password))
        if not is_correct and self._running is not None:
            self._failures[self._running.account] = self._failures.get(self._running.account, 0) + 1
        return is_correct

    def _verify(self, password_hash: str | None, password: str) -> bool:
        started_s = time.thread_time()
        if password_hash:
            with suppress(VerificationError):
                _HASHER.verify(password_hash, password)
                if len(self._verified) >= _REMEMBERED_PASSWORDS_MAX:
                    self._verified.clear()
                self._verified.add((password_hash, self._digest(password)))
                return True
        else:
            hash_password(password)
        time.sleep(time.thread_time() - started_s)
        return False
