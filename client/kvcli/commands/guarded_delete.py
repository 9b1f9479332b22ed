"""Keeps `del --prefix shop` from deleting both the folder `shop/` and its neighbors, such as `shop-admin/`.

The command first looks which of the two exist. It then sends the delete inside a transaction that requires the other
kind to be still absent, so a key that is written in between is not deleted by surprise.
"""

from collections.abc import Collection
from contextlib import suppress

from kvclient.errors import InvalidArgument, PermissionDenied
from kvclient.model.keys import NO_END, KeyRange, prefix_range
from kvclient.model.results import TxnResult
from kvclient.model.transaction import TransactionBuilder
from kvclient.tools import CommandClient

from kvcli.common import ExitCode, Settings, advise_on_prefix, fail, key_argument, preview


def commit_guarded(
    settings: Settings, client: CommandClient, transaction: TransactionBuilder, names: Collection[bytes]
) -> TxnResult:
    """Commit `transaction`, or exit if one of `names` is a prefix of keys both inside and outside its folder."""
    empty_ranges = [keys for name in names for keys in _find_empty_side(settings, client, name)]
    try:
        result = client.commit(transaction, if_empty=empty_ranges)
    except InvalidArgument as error:
        if not names:
            raise
        fail(
            ExitCode.FAILED,
            f"{settings.explain(error)}; each prefix without a final / or * adds up to two comparisons to the "
            f"transaction, so say which keys you mean: {advise_on_prefix(min(names))}",
        )
    if result is None:
        advice = "; ".join(map(advise_on_prefix, names))
        fail(ExitCode.FAILED, f"nothing was deleted, because a key has just appeared in or beside the folder; {advice}")
    return result


def refuse_literal_star(client: CommandClient, spelling: bytes) -> None:
    """Exit if a prefix such as `rules/GET *` ends in a star that keys have too, and so is ambiguous."""
    if not spelling.endswith(b"*") or spelling.endswith(b"**"):
        return
    with suppress(PermissionDenied):  # a user may be allowed to delete keys without reading them
        if literal := _first_key(client, prefix_range(spelling)):
            fail(
                ExitCode.FAILED,
                f"nothing was deleted, because the * may be a part of a key such as '{preview(literal)}'; to delete "
                f"the keys with that *, use `--prefix {key_argument(spelling + b'*')}`, and to delete all keys that "
                f"begin with '{preview(spelling[:-1])}', repeat this command afterwards",
            )


def may_have_keys(client: CommandClient, prefix: bytes) -> bool:
    """Return whether a key begins with `prefix`, or the user is not allowed to find out."""
    try:
        return _first_key(client, prefix_range(prefix)) is not None
    except PermissionDenied:
        return True


def _find_empty_side(settings: Settings, client: CommandClient, name: bytes) -> list[KeyRange]:
    """Return the folder `name/` if it is empty, or else the empty ranges around it. Exit if neither is empty."""
    everything = prefix_range(name)
    folder = prefix_range(name + b"/")
    neighbors = [KeyRange(name, folder.key), KeyRange(folder.range_end, everything.range_end)]
    try:
        inside = _first_key(client, folder)
        if inside is None:
            return [folder]
        outside = _first_key(client, neighbors[0]) or _first_key(client, neighbors[1])
    except PermissionDenied as error:  # a user may be allowed to delete keys without reading them
        fail(
            ExitCode.FAILED,
            f"{advise_on_prefix(name)}; cannot check which keys would be deleted: {settings.explain(error)}",
        )
    if outside is not None:
        fail(
            ExitCode.FAILED,
            f"nothing was deleted, because the prefix '{preview(name)}' matches both '{preview(inside)}' and "
            f"'{preview(outside)}', which is outside the folder; {advise_on_prefix(name)}",
        )
    return neighbors


def _first_key(client: CommandClient, keys: KeyRange) -> bytes | None:
    result = client.range(keys.key, None if keys.range_end == NO_END else keys.range_end, limit=1, keys_only=True)
    return result.kvs[0].key if result.kvs else None
