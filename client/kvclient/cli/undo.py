"""The command that undoes a change, which `kv-client` prints for the user to paste."""

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvclient.cli.common import ExitCode, Settings, fail, to_folder
from kvclient.errors import PartlyApplied
from kvclient.model.keys import to_printable


def undo_command(settings: Settings, key: bytes, revisions: Sequence[int], *, prefix: bool) -> str:
    """Return the shell command that undoes what `revisions` did to a key or prefix, in the same cluster."""
    if prefix:
        key = key.partition(b"\0")[0]  # no argument can hold a zero byte; the revisions select the keys anyway
        if to_folder(key) != key:
            key += b"*"  # or rollback would take the prefix for a folder

    options = ["--change", ",".join(map(str, revisions))]
    if not key:
        options.append("--all")
    if len(revisions) > 1:
        options.append("--in-steps")
    options.append(settings.connection_options())

    word = _quote(key)
    arguments = [*options, "--", word] if key.startswith(b"-") else [word, *options]
    command = "kv-client rollback --prefix" if prefix else "kv-client rollback"
    return " ".join([command, *arguments])


@contextmanager
def reporting_partial_change(settings: Settings, key: bytes, *, prefix: bool) -> Iterator[None]:
    """Exit with the command that undoes the written steps, if the block raises `PartlyApplied`."""
    try:
        yield
    except PartlyApplied as error:
        undo = undo_command(settings, key, error.revisions, prefix=prefix)
        fail(ExitCode.UNKNOWN_OUTCOME, f"{error}; to undo: {undo}")


def common_folder(keys: Sequence[bytes]) -> bytes:
    """Return the deepest folder that holds all `keys`, or else their common prefix."""
    shared = os.path.commonprefix(keys) or b""  # noqa: RUF071  # keys are not paths
    folder = shared[: shared.rfind(b"/") + 1]
    return folder or shared


def _quote(key: bytes) -> str:
    text = to_printable(key)
    if text.encode() == key:
        return shlex.quote(text)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in key) + "'"
