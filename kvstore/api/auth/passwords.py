"""Password hashing with Argon2id for `AuthService`, at a bounded cost to the node.

One thread computes one hash at a time, and after a wrong password it sleeps for the CPU time that the hash took. A
flood of guesses therefore takes at most half a core and the memory of one hash.

Client hosts take turns using the thread. Within a host, the connection with the fewest failed and waiting logins goes
first. Ties go to the user name with the fewest waiting logins. A legitimate login thus waits for a few hashes, not for
the whole flood.

A correct password is remembered, and needs no hash the next time. If such a login were answered immediately, an
attacker could test guesses without waiting for their hashes. The attacker would know that any guess without an
immediate answer is wrong, and would cancel it and send the next guess. Two rules prevent that attack:

- A login with a remembered password still waits for its turn. Once its turn comes, it passes the turn on immediately.
  That way, clients that all reconnect at the same time do not delay each other.
- A login that is cancelled keeps its turn until the thread has finished checking its password.
"""

import asyncio
import hmac
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError

from kvstore.callers import Account

_T = TypeVar("_T")

_REMEMBERED_PASSWORDS_MAX: Final = 1024

# Of the equally strong settings in OWASP's Password Storage Cheat Sheet, this one needs the least memory: 7 MiB.
_HASHER: Final = PasswordHasher(time_cost=5, memory_cost=7168, parallelism=1)


def hash_password(password: str) -> str:
    """Return a salted hash that includes its parameters. Blocks for some tens of milliseconds."""
    return _HASHER.hash(password)


class _Login(NamedTuple):
    """A place in the queue for the hashing thread. The future `turn` is resolved when the login's turn comes."""

    account: Account
    user: str
    needs_thread: Callable[[], bool]
    turn: "asyncio.Future[None]"


class PasswordChecker:
    """Hashes and verifies passwords off the event loop."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        # The waiting logins of each host, as an ordered set. The first host in the dictionary is served next.
        self._waiting: dict[str, dict[_Login, None]] = {}
        self._running: _Login | None = None  # the login that may use the thread now
        self._work: asyncio.Future[Any] | None = None  # the thread's latest job
        self._failures: WeakKeyDictionary[Account, int] = WeakKeyDictionary()  # wrong passwords, by connection
        # etcd's clients log in again for every stream, so correct passwords are remembered. Only an HMAC of each
        # password is kept, computed with this key.
        self._digest_key = secrets.token_bytes()
        self._verified: set[tuple[str | None, bytes]] = set()  # (stored hash, digest of the password that matched)

    @asynccontextmanager
    async def wait_in_queue(
        self, account: Account, user: str, *, needs_thread: Callable[[], bool] = lambda: True
    ) -> AsyncIterator[bool]:
        """Wait for a turn to call `hash` or `verify` for `user`. These methods share one thread.

        The queue needs no limit of its own, because each waiting call counts against the memory limit for callers.

        Args:
            needs_thread: Called when the turn comes. If it returns False, for example because the password is
                remembered as correct, the turn passes to the next login at once.

        Yields:
            Whether this call still has the turn, so that the body of the `async with` block may use the thread.
        """
        turn = asyncio.get_running_loop().create_future()
        login = _Login(account, user, needs_thread, turn)
        host_logins = self._waiting.setdefault(account.host, {})
        host_logins[login] = None

        try:
            if self._running is None:
                self._pass_turn()
            await login.turn
            yield self._running is login
        finally:
            self._dequeue(login)
            if self._running is login:
                self._end_turn()

    def _end_turn(self) -> None:
        """Pass the turn on as soon as the thread is idle."""
        if self._work is None or self._work.done():
            self._pass_turn()
        else:
            self._work.add_done_callback(lambda _work: self._pass_turn())

    def _pass_turn(self) -> None:
        """Wake the waiting logins in order, up to and including the first login that needs the thread."""
        self._running = None
        while self._waiting:
            host = next(iter(self._waiting))
            logins = self._waiting.pop(host)
            self._waiting[host] = logins  # the host moves to the end of the queue
            for login in self._sort_by_priority(list(logins)):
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

    def _sort_by_priority(self, logins: list[_Login]) -> list[_Login]:
        """Return one host's logins in the order in which they get their turns."""
        waiting_by_account = Counter(login.account for login in logins)
        waiting_by_user = Counter(login.user for login in logins)
        failed_by_account = {account: self._failures.get(account, 0) for account in waiting_by_account}

        def rank(login: _Login) -> tuple[int, int]:
            attempts = waiting_by_account[login.account] + failed_by_account[login.account]
            return attempts, waiting_by_user[login.user]

        return sorted(logins, key=rank)

    def is_remembered(self, password_hash: str | None, password: str) -> bool:
        """Return whether `verify` has accepted `password` for `password_hash` before.

        A remembered password need not be hashed again, but its login must still wait in `wait_in_queue`.
        """
        return (password_hash, self._digest(password)) in self._verified

    def _digest(self, password: str) -> bytes:
        return hmac.digest(self._digest_key, password.encode(), "sha256")

    async def hash(self, password: str) -> str:
        """Hash a new password."""
        return await self._run_in_thread(lambda: hash_password(password))

    async def verify(self, password_hash: str | None, password: str) -> bool:
        """Return whether the password matches.

        For an unknown user, pass None as `password_hash`. The check then takes as long as for a wrong password, so that
        its duration does not reveal which users exist.
        """
        is_correct = False  # a cancelled attempt counts as a failure
        try:
            is_correct = await self._run_in_thread(lambda: self._verify(password_hash, password))
        finally:
            if not is_correct and self._running is not None:
                account = self._running.account
                self._failures[account] = self._failures.get(account, 0) + 1
        return is_correct

    async def _run_in_thread(self, function: Callable[[], _T]) -> _T:
        """Run `function` in the hashing thread. It runs to completion even if the calling task is cancelled."""
        work = asyncio.wrap_future(self._thread.submit(function))
        self._work = work
        return await asyncio.shield(work)

    def _verify(self, password_hash: str | None, password: str) -> bool:
        """Do the work of `verify`, in the hashing thread."""
        started_s = time.thread_time()
        if password_hash:
            with suppress(VerificationError):
                _HASHER.verify(password_hash, password)
                self._remember(password_hash, password)
                return True
        else:
            hash_password(password)  # only to take as long as a verification

        hashing_s = time.thread_time() - started_s
        time.sleep(hashing_s)  # limits wrong guesses to half a core
        return False

    def _remember(self, password_hash: str, password: str) -> None:
        if len(self._verified) >= _REMEMBERED_PASSWORDS_MAX:
            self._verified.clear()
        self._verified.add((password_hash, self._digest(password)))
