"""Auth tokens: random strings whose hashes are replicated, so that they work on every node and across restarts.

Like etcd's simple tokens, they expire only when unused. A new token is valid for twice the TTL. When it is used with
less than one TTL left, the node replicates a later expiry time.

A token has the form `<secret>.<applied_end>`, such as `9f86...2f01.1042`. The number is how far the issuing node had
applied the log. A node that does not know a token compares this number with its own `applied_end`. If the token's
number is higher, the token may be valid after all, because the node has not yet applied that part of the log.

`AuthService` issues a token at each login, and `AuthInterceptor` validates the tokens that calls present.
"""

import asyncio
import hashlib
import math
import re
import secrets
import time
from contextlib import suppress
from typing import Final

from kvproto.command_pb2 import AuthCommand, StoreToken

from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.pipeline.write_path import WritePath

TOKEN_TTL_S: Final = 300

_TOKEN_FORMAT: Final = re.compile(r"[0-9a-f]{32}\.([0-9]{1,20})")


class TokenProvider:
    """Issues and validates tokens. After its last use, a token stays valid for between `ttl_s` and `2 * ttl_s`."""

    def __init__(self, backend: Backend, writes: WritePath, *, ttl_s: int) -> None:
        self._backend = backend
        self._writes = writes
        self._ttl_s = ttl_s
        self._renewals: dict[str, asyncio.Task[None]] = {}  # the renewals in progress, by the token's digest

    async def issue(self, context: Context) -> str:
        """Replicate a new token for the context's principal and return it, or raise `ApiError`."""
        secret = secrets.token_hex(16)
        await self._store(_digest(secret), context)
        return f"{secret}.{self._backend.store.applied_end}"

    def validate_and_renew(self, token: str) -> int | None:
        """Return the token's principal and keep the token alive. Return None if this node finds the token invalid."""
        secret, _, _ = token.partition(".")
        digest = _digest(secret)
        stored_token = self._backend.store.auth.tokens.get(digest)
        if stored_token is None:
            return None
        remaining_s = stored_token.expires_at_s - time.time()
        if remaining_s <= 0:
            return None
        if remaining_s < self._ttl_s and digest not in self._renewals:
            self._renewals[digest] = asyncio.create_task(self._renew(digest, stored_token.principal))
        return stored_token.principal

    def is_newer_than_local_state(self, token: str) -> bool:
        """Return whether the log position in the token is beyond what this node has applied."""
        match = _TOKEN_FORMAT.fullmatch(token)
        return match is not None and int(match[1]) > self._backend.store.applied_end

    async def _renew(self, digest: str, principal: int) -> None:
        with suppress(ApiError):  # if the renewal fails, the token's next use starts another
            await self._store(digest, Context(principal=principal))
        del self._renewals[digest]

    async def _store(self, digest: str, context: Context) -> None:
        """Replicate a token's digest, with an expiry time two TTLs from now."""
        now_s = math.floor(time.time())
        token = StoreToken(token_hash=bytes.fromhex(digest), now_s=now_s, expires_at_s=now_s + 2 * self._ttl_s)
        await self._writes.write_one(AuthCommand(store_token=token), context)


def find_token(context: Context) -> str:
    """Return the token in a call's metadata, or an empty string."""
    for key, value in context.metadata:
        if key in {"token", "authorization"} and value:
            return str(value).removeprefix("Bearer ")
    return ""


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()
