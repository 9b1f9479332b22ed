"""Explains lookups that find nothing only because a slash is missing or one too many.

The commands complete `shop` to the folder `shop/`, and `ls` prints the group `web` as `web/`. But a mirror's prefix
and the name of a group or an election are taken literally, so the other spelling silently finds nothing.

A hint is logged only if the other spelling would have found something, and once for each client and name.
"""

import logging
from collections.abc import Callable, Container, Iterable

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.errors import KvError, PermissionDenied
from kvclient.model.keys import KeyRange, prefix_range, to_printable
from kvclient.model.results import KeyValue
from kvclient.recipes.informer import request_timeout_s

logger = logging.getLogger(__name__)


def explain_mirror_miss(name: object, names: Container[str], *, prefix: bytes, hinted: set[tuple[str, bytes]]) -> None:
    """Log a hint if a mirror's `names` lack `name` because of the slash between it and `prefix`."""
    if not prefix or not isinstance(name, str) or ("mirror", prefix) in hinted:
        return
    if prefix.endswith(b"/"):
        other_name = name.removeprefix("/")
        advice = "drop the name's first slash"
    else:
        other_name = f"/{name}"
        advice = "end the prefix with a slash"
    if other_name in names:
        hinted.add(("mirror", prefix))
        logger.warning("the mirror of '%s' has no %r, but has %r; %s", to_printable(prefix), name, other_name, advice)


class SlashHint:
    """Explains why the group or election `name` is empty.

    Args:
        noun: "group" or "election".
        belongs: Tells whether a key is a member or a candidate of the group or election with the given range.
    """

    def __init__(
        self,
        connections: ConnectionManager,
        noun: str,
        name: bytes,
        *,
        namespace: bytes,
        belongs: Callable[[KeyRange, KeyValue], bool],
    ) -> None:
        self._connections = connections
        self._noun = noun
        self._name = name
        self._namespace = namespace
        self._belongs = belongs
        self._hinted = connections.context.slash_hints
        self._subject = (noun, namespace + name)

    async def explain(self, listing: Iterable[KeyValue] = ()) -> None:
        """Log a hint if the other spelling is in use. This costs a read if the name ends with a slash.

        Args:
            listing: The keys under the name, if they were just read. They include those of the name with a slash.
        """
        has_slash = self._name.endswith(b"/")
        other_name = self._name.rstrip(b"/") if has_slash else self._name + b"/"
        if not other_name or self._subject in self._hinted:
            return
        other_range = prefix_range(self._namespace + other_name + b"/")
        if has_slash:
            listing = await self._try_to_list(other_range)

        is_in_use = any(kv.key.startswith(other_range.key) and self._belongs(other_range, kv) for kv in listing)
        if is_in_use and self._subject not in self._hinted:  # a concurrent call may have been faster
            self._hinted.add(self._subject)
            logger.warning(
                "the %s '%s' is empty, but '%s' is not; a final slash is part of the name",
                self._noun,
                to_printable(self._name),
                to_printable(other_name),
            )

    async def _try_to_list(self, keys: KeyRange) -> Iterable[KeyValue]:
        try:
            return await self._connections.run_unary(calls.range_(keys, keys_only=True), request_timeout_s(0))
        except KvError as error:
            if isinstance(error, PermissionDenied):
                self._hinted.add(self._subject)  # do not ask again
            return ()
