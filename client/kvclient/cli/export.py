"""`kv-client export` and `kv-client import`: copy keys to and from JSON Lines."""

import base64
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any, BinaryIO, Final, Self, cast

import click

from kvclient._connection.calls import TXN_OPERATIONS_MAX
from kvclient.api.history import Moment
from kvclient.blocking.client import Client
from kvclient.cli.common import BYTES, Settings, preview, print_error, revision_option
from kvclient.cli.render import progress_bars
from kvclient.model.keys import to_bytes
from kvclient.model.results import KeyValue
from kvclient.model.transaction import Compare, Put

TXN_BYTES_MAX: Final = 1 << 20
_NAMED_KEYS_MAX: Final = 10


class LineError(ValueError):
    """An input line is malformed. The message includes its line number."""


class _TemporaryKeys:
    """Counts the keys that a command leaves out, and reports them at the end of its `with` block."""

    def __init__(self) -> None:
        self._count = 0
        self._names: list[str] = []

    def add(self, key: bytes) -> None:
        self._count += 1
        if len(self._names) < _NAMED_KEYS_MAX:
            self._names.append(preview(key))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._count:
            keys = "1 temporary key, which has" if self._count == 1 else f"{self._count} temporary keys, which have"
            more = f" and {self._count - len(self._names)} more" if self._count > len(self._names) else ""
            print_error(f"left out {keys} a TTL or a lease: {', '.join(self._names)}{more}")


@click.command()
@click.argument("prefix", type=BYTES, default="")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True), default="-")
@revision_option("Revision to export; 0 for the latest.")
@click.pass_obj
def export(settings: Settings, prefix: bytes, file: str, *, rev: Moment) -> None:
    """Export the keys under PREFIX as JSON Lines.

    Reads at a single revision and writes to FILE or standard output, one line per key, such as
    {"key": "user/1", "value": "Ada"}. Data that is not valid UTF-8 is written as "key_base64" or "value_base64".
    Only its owner can read FILE; a redirection leaves that to the shell.

    Temporary keys, which have a TTL or a lease or belong to a lock, election or group, would become permanent. They
    are left out, and named on standard error.

    \b
    Examples:
      kv-client export > everything.jsonl
      kv-client export user/ users.jsonl
    """
    client = settings.connect()
    revision = rev if isinstance(rev, int) else client.revision_at(rev)
    summary = client.get(prefix, prefix=True, revision=revision, count_only=True)
    with _TemporaryKeys() as left_out, _open_output(file) as output, progress_bars() as progress:
        task = progress.add_task("export", total=summary.count, note="")  # no text after the bar
        for kv in client.scan(prefix, revision=revision or summary.revision):
            if kv.lease:
                left_out.add(kv.key)
            else:
                output.write(encode_line(kv))
            progress.advance(task)
        output.flush()
    if prefix and not summary.count:
        print_error(f"no key begins with {preview(prefix)}")  # the user may have passed a file name as PREFIX


@click.command(name="import")
@click.argument("file", type=click.Path(), default="-")
@click.pass_obj
def import_(settings: Settings, file: str) -> None:
    """Import exported keys from FILE or standard input.

    Overwrites keys that already exist and prints the number imported. A key that now has a TTL or a lease is left
    alone, and named on standard error; finding that out needs permission to read. The import is not atomic: after a
    failure some keys may have been written, whatever the exit code. It is safe to run again.

    \b
    Examples:
      kv-client import users.jsonl
      kv-client --endpoints old:2379 export user/ |
        kv-client --endpoints new:2379 import
    """
    count = 0
    client = settings.connect()
    with _TemporaryKeys() as left_out, _open_input(file) as lines, progress_bars() as progress:
        task = progress.add_task("import", total=_file_size(lines), note="")
        try:
            for puts in batch_puts(parse_lines(lines)):
                count += _put_unless_temporary(client, puts, left_out)
                if progress.tasks[task].total is not None:
                    progress.update(task, completed=lines.tell(), note=f"{count} keys")
        except LineError as error:
            raise click.UsageError(f"{error}; {count} keys were already imported") from None
    click.echo(count)


def _put_unless_temporary(client: Client, puts: list[Put], left_out: _TemporaryKeys) -> int:
    """Write the keys that have no lease, which a put would detach, and return their number."""
    if client.txn().when(*(Compare.lease(put.key) == 0 for put in puts)).then(*puts).commit():
        return len(puts)
    if len(puts) == 1:
        left_out.add(to_bytes(puts[0].key))
        return 0
    middle = len(puts) // 2
    return sum(_put_unless_temporary(client, half, left_out) for half in (puts[:middle], puts[middle:]))


def encode_line(kv: KeyValue) -> bytes:
    """Encode a key and its value as one line of JSON."""
    document = dict((_encode_field("key", kv.key), _encode_field("value", kv.value)))
    return json.dumps(document, ensure_ascii=False).encode() + b"\n"


def parse_lines(lines: Iterable[bytes]) -> Iterator[Put]:
    """Yield a `Put` for each non-blank line, raising `LineError` for a malformed one."""
    for line_number, line in enumerate(lines, start=1):
        if line.strip():
            try:
                document = json.loads(line)
                yield Put(_decode_field(document, "key"), _decode_field(document, "value"))
            except (ValueError, TypeError) as error:
                raise LineError(f"line {line_number}: {error}") from None


def batch_puts(puts: Iterable[Put]) -> Iterator[list[Put]]:
    """Group puts into transactions that stay within the server's limits and contain no key twice."""
    batch: dict[bytes, Put] = {}
    batch_bytes = 0
    for put in puts:
        key = to_bytes(put.key)
        put_bytes = 2 * len(put.key) + len(put.value)  # the key is also compared
        if batch and (key in batch or len(batch) == TXN_OPERATIONS_MAX or batch_bytes + put_bytes > TXN_BYTES_MAX):
            yield list(batch.values())
            batch, batch_bytes = {}, 0
        batch[key] = put
        batch_bytes += put_bytes
    if batch:
        yield list(batch.values())


def _encode_field(name: str, raw: bytes) -> tuple[str, str]:
    try:
        return name, raw.decode()
    except UnicodeDecodeError:
        return f"{name}_base64", base64.b64encode(raw).decode()


def _decode_field(document: Any, name: str) -> bytes:
    if not isinstance(document, dict):
        raise TypeError('expected an object such as {"key": "a", "value": "b"}')
    if isinstance(text := document.get(name), str):
        return text.encode()
    if isinstance(text := document.get(f"{name}_base64"), str):
        return base64.b64decode(text, validate=True)
    raise ValueError(f'missing string field "{name}" or "{name}_base64"')


def _open_input(path: str) -> AbstractContextManager[BinaryIO]:
    try:
        return cast("AbstractContextManager[BinaryIO]", click.open_file(path, "rb"))
    except OSError as error:
        raise click.UsageError(f"cannot read {path}: {error.strerror}") from None


def _open_output(path: str) -> AbstractContextManager[BinaryIO]:
    def open_private(name: str, flags: int) -> int:
        if os.path.isfile(name):
            os.chmod(name, 0o600)  # an existing file would keep its mode
        return os.open(name, flags, 0o600)

    if path == "-":
        return cast("AbstractContextManager[BinaryIO]", click.open_file(path, "wb"))
    try:
        return open(path, "wb", opener=open_private)
    except OSError as error:
        raise click.UsageError(f"cannot write {path}: {error.strerror}") from None


def _file_size(file: BinaryIO) -> int | None:
    """Return the size in bytes, or None for a pipe."""
    try:
        return os.fstat(file.fileno()).st_size if file.seekable() else None
    except OSError:
        return None
