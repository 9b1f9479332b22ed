"""Builds the `kv-client rollback` command line that is printed after a change, so that the user can undo it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from kvclient.errors import PartlyApplied
from kvclient.model.keys import parts_within, prefix_range
from kvclient.tools import CommandClient
from kvcommon.shell import quote

from kvcli.common import ExitCode, Settings, fail, is_bare_name


def undo_command(
    settings: Settings, key: bytes, revisions: Sequence[int], *, prefix: bool, in_steps: bool = False
) -> str:
    """Return the shell command that undoes the changes of `revisions` to a key or prefix, in the same cluster."""
    if prefix:
        # A shell argument cannot hold a zero byte, so cut the prefix at the first zero byte. The shorter prefix may
        # match more keys, but that is harmless, because --change undoes only what these revisions wrote.
        key = key.partition(b"\0")[0]
        if is_bare_name(key) or key.endswith(b"*"):
            key += b"*"  # without the star, rollback would append a slash to the prefix, or drop its own star

    options = ["--change", ",".join(map(str, revisions))]
    if not key:
        options.append("--all")
    if in_steps or len(revisions) > 1:
        options.append("--in-steps")
    options.append(settings.connection_options())

    quoted_key = quote(key)
    arguments = [*options, "--", quoted_key] if key.startswith(b"-") else [quoted_key, *options]
    command = "kv-client rollback --prefix" if prefix else "kv-client rollback"
    return " ".join([command, *arguments])


@contextmanager
def reporting_partial_change(settings: Settings, key: bytes, *, prefix: bool) -> Iterator[None]:
    """If the block writes only some of its transactions (`PartlyApplied`), exit and say how to undo them."""
    try:
        yield
    except PartlyApplied as error:
        undo = undo_command(settings, key, error.revisions, prefix=prefix)
        fail(ExitCode.UNKNOWN_OUTCOME, f"{error}; to undo: {undo}")


def look_up_access(settings: Settings, client: CommandClient) -> Callable[[bytes], bool]:
    """Return a test of whether the user is known to be allowed to read all keys under a prefix, as a rollback must."""
    ranges = client.readable_ranges()
    if ranges is None:
        return lambda _prefix: not (settings.credentials.user or settings.credentials.cert)
    return lambda prefix: parts_within(prefix_range(prefix), ranges) == [prefix_range(prefix)]


def common_folder(keys: Sequence[bytes]) -> bytes:
    """Return the deepest folder that holds all `keys`. If they share no folder, return their common prefix."""
    # Python 3.15 deprecates `os.path.commonprefix`. A prefix of the lowest and the highest key is a prefix of all keys.
    lowest, highest = min(keys, default=b""), max(keys, default=b"")
    shared = lowest
    for index, byte in enumerate(lowest):
        if byte != highest[index]:
            shared = lowest[:index]
            break
    folder = shared[: shared.rfind(b"/") + 1]
    return folder or shared
