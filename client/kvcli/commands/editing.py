"""`kv-client edit`, which writes a key only if it still has the value that the user has edited."""

import os
import re
import shlex
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final

import click
from kvclient.model.results import KeyValue, RangeResult, TxnResult
from kvclient.model.transaction import Compare, Get, Put
from kvclient.tools import CommandClient
from kvcommon.shell import quote

from kvcli.common import ExitCode, Settings, fail, parse_key, preview, print_error
from kvcli.output import render

_FILE_NAME_LENGTH_MAX: Final = 100


@click.command()
@click.argument("key", type=parse_key)
@click.pass_obj
def edit(settings: Settings, key: bytes) -> None:
    """Change the value of KEY in your editor.

    The editor is $VISUAL, $EDITOR or vi. KEY keeps its TTL or lease, and is created if it does not exist. The value is
    stored exactly as you save it, with one exception. Many editors add a final newline, so a final newline is removed
    unless the old value had one.

    If you change nothing, nothing is written. If you empty the file, the editor fails, or someone else changes the
    value while you edit it, nothing is written and the exit code is 1.

    If your version cannot be stored, it is kept in a file that only you can read, and the file's path is printed.

    \b
    Examples:
      kv-client edit app/db/host
      EDITOR='code --wait' kv-client edit app/routes.json
    """
    if not key:
        raise click.UsageError("KEY is empty")
    client = settings.connect(writes=True)
    current = client.get(key)
    old = b"" if current is None else current.value

    path = _create_draft(key, old)
    has_succeeded = _run_editor(path)
    new = _read_draft(path, old)

    is_unsaved = new not in (old, b"")  # whether the file holds work that must not be deleted
    try:
        if not has_succeeded:
            fail(
                ExitCode.NEGATIVE_RESULT,
                "the editor failed, so nothing was written; to use another editor, set VISUAL or EDITOR",
            )
        if new == old:
            print_error(f"{preview(key)} was not changed")
            return
        if not new:
            arguments = f"{settings.connection_options()} -- {quote(key)}"
            fail(
                ExitCode.NEGATIVE_RESULT,
                f"the file is empty, so nothing was written; to delete the key, run `kv-client del {arguments}`, "
                f"and for an empty value, run `kv-client put {arguments} ''`",
            )
        result, previous_kv = _save(client, key, current, new)
        if not result.succeeded:
            change = (
                "was deleted or expired"
                if previous_kv is None
                else f"was changed in revision {previous_kv.mod_revision}"
            )
            fail(ExitCode.NEGATIVE_RESULT, f"{preview(key)} {change} while you edited it, so nothing was written")
        is_unsaved = False
    finally:
        if is_unsaved:
            print_error(f"edit the key again to merge your version, which is kept in {path}")
        else:
            shutil.rmtree(path.parent, ignore_errors=True)
    render.print_ok(settings.output, revision=result.revision)


def _save(
    client: CommandClient, key: bytes, original: KeyValue | None, new: bytes
) -> tuple[TxnResult, KeyValue | None]:
    """Write `new` and keep the key's lease, unless the key's value differs from that of `original`.

    The transaction compares revisions, because a request may be too small to hold both the old and the new value.

    Returns:
        The transaction's result, and the key as it was last read, or None if it was absent.
    """
    current = original
    while True:
        revision, lease = (0, 0) if current is None else (current.mod_revision, current.lease)
        transaction = client.txn().when(Compare.mod(key) == revision)
        result = transaction.then(Put(key, new, lease)).otherwise(Get(key)).commit()
        if result.succeeded:
            return result, current
        (read,) = result.results
        assert isinstance(read, RangeResult)
        current = next(iter(read), None)
        # A write of the same value, such as one that renews a TTL, is no conflict.
        if current is None or original is None or current.value != original.value:
            return result, current


def _create_draft(key: bytes, value: bytes) -> Path:
    """Write `value` to a temporary file, and return the file's path.

    The file's name ends like `key`, for example in `.json`, so that editors highlight the value's syntax. The file gets
    a private directory, which also hides the editor's swap files from other users.
    """
    name = re.sub(rb"[^\w.-]", b"_", key[-_FILE_NAME_LENGTH_MAX:]).decode()
    try:
        path = Path(tempfile.mkdtemp(prefix="kv-edit-"), f"kv-{name}")
        path.touch(mode=0o600)
        path.write_bytes(value)
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot write a temporary file: {error.strerror}; set TMPDIR to another directory")
    return path


def _run_editor(path: Path) -> bool:
    """Run the user's editor, which is a shell command, and return whether it succeeded."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR")
    if sys.platform == "win32":
        command = f'call {editor or "notepad"} "{path}"'
    else:
        # Only the editor should react to Ctrl-C. `os.system` ignores the signal in this process, and `trap` keeps the
        # signal from terminating the shell that runs the editor.
        command = f"trap : INT QUIT; {editor or 'vi'} {shlex.quote(str(path))}"
    return os.system(command) == 0  # noqa: S605  # the user's own command


def _read_draft(path: Path, old: bytes) -> bytes:
    """Return the edited value. If the old value did not end with a newline, remove one final newline."""
    try:
        new = path.read_bytes()
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot read {path}, so nothing was written: {error.strerror}")
    if old.endswith(b"\n"):
        return new
    has_gained_crlf = new.endswith(b"\r\n") and not old.endswith(b"\r")
    return new.removesuffix(b"\r\n" if has_gained_crlf else b"\n")
