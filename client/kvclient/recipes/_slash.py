"""Explains lookups that find nothing only because a slash is missing or one too many.

The commands complete `shop` to the folder `shop/`, and `ls` prints the group `web` as `web/`. But a mirror's prefix
and a group's name are taken literally, so the other spelling silently finds nothing.

A hint is logged only if the other spelling would have found something, and once for each client and name. It
rests on what the lookup has already read: a further request could be denied, or read much unrelated data.
"""

import logging
from collections.abc import Container, Iterable

from kvclient.model.keys import to_printable
from kvclient.model.results import KeyValue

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


def explain_empty_group(
    name: bytes, listing: Iterable[KeyValue], *, prefix: bytes, hinted: set[tuple[str, bytes]]
) -> None:
    """Log a hint if `listing`, the keys under an empty group's `prefix`, has members of the group `name` + "/"."""
    if ("group", prefix) in hinted:
        return
    if any(kv.lease and kv.key.rpartition(b"/")[0] == prefix for kv in listing):
        hinted.add(("group", prefix))
        shown = to_printable(name)
        logger.warning("the group '%s' is empty, but '%s/' is not; a final slash is part of the name", shown, shown)
