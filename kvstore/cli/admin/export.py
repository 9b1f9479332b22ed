"""The commands that print keys for `kv-client import`: `export` and `salvage-keys`."""

import sys
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

import click
from kvcli import formats
from kvcli.common import BYTES, preview, to_folder
from kvcli.output.plans import TemporaryKeys

from kvstore.admin.encryption import Identities
from kvstore.admin.scratch import scratch_directory
from kvstore.admin.stored_keys import read_folder, salvage_keys
from kvstore.cli.admin.options import identity_option, moment_option
from kvstore.cli.admin.restore import restore_source
from kvstore.cli.exit_status import NegativeResult
from kvstore.cli.paths import PathOrUrl, UserPath


@click.command(
    epilog="\b\nExamples:\n  kv-admin export backup.db shop/ > shop.jsonl\n"
    "  kv-admin export s3://backups/archive shop/ --to 15m > shop.jsonl"
)
@click.argument("source", type=PathOrUrl())
@click.argument("prefix", type=BYTES)
@moment_option
@identity_option
def export(*, source: str, prefix: bytes, moment: str | None, identities: Identities) -> None:
    """Print one folder of a backup or an archive.

    The keys under PREFIX are printed as JSON Lines, which `kv-client import` reads. PREFIX is a folder: app means app/.
    As in `kv-client export`, keys with a TTL or a lease are left out. The exit status is 1 if there is no key to print.

    SOURCE is a path, a URL such as s3://bucket/name, or - for a backup on standard input. Of a folder with the
    backups of one cluster, the newest backup is used. SOURCE is restored into $TMPDIR, which needs enough free disk
    space for that.
    """
    folder = to_folder(prefix)
    with scratch_directory() as scratch, TemporaryKeys() as left_out:
        restore_source(source, scratch, moment=moment, identities=identities, bump_revision=0, takes_newest=True)
        if not _print_keys(read_folder(scratch / "state.db", folder, on_temporary=left_out.add)):
            raise NegativeResult(f"no key to export begins with {preview(folder)}")


@click.command("salvage-keys", epilog="\b\nExample:\n  kv-admin salvage-keys kv-data/1/state.db.damaged > keys.jsonl")
@click.argument("file", type=UserPath(path_type=Path, exists=True, dir_okay=False))
def salvage_keys_command(*, file: Path) -> None:
    """Print the keys that a damaged state database still has.

    The keys are printed as JSON Lines, which `kv-client import` reads. Keys with a TTL or a lease are left out. FILE
    and its WAL are copied into $TMPDIR, and stay unchanged.

    The exit status is 1 if some changes could not be read. Each such change may leave a key missing or outdated, or
    bring a deleted key back. Damage to the file's first page, or to the root page of its table revisions, can make all
    changes unreadable.
    """
    salvaged = salvage_keys(file)
    _print_keys(salvaged.values.items())
    unreadable = "an unknown number" if salvaged.unreadable_count is None else salvaged.unreadable_count
    report = f"printed {len(salvaged.values)} keys; changes read: {salvaged.intact_count}, unreadable: {unreadable}"
    if salvaged.unreadable_count != 0:
        raise NegativeResult(f"some keys may be missing, outdated or deleted, so review them; {report}")
    click.echo(report, err=True)


def _print_keys(pairs: Iterable[tuple[bytes, bytes]]) -> bool:
    """Print keys and their values as `kv-client export` does. Return whether there were any."""
    lines = (formats.encode_line(key, value) for key, value in pairs)
    first_line = next(lines, None)
    if first_line is not None:
        formats.write_lines(chain([first_line], lines), sys.stdout.buffer)
    return first_line is not None
