"""`kv-client txn`, which runs a transaction that is written as text."""

import sys
from dataclasses import replace
from typing import BinaryIO

import click
from kvclient.model.keys import to_bytes
from kvclient.model.transaction import Comparison, Delete, Get, Operation, Put
from kvcommon.errors import FormatError

from kvcli import denials
from kvcli.commands.guarded_delete import commit_guarded, refuse_literal_star
from kvcli.commands.txn_text import parse_transaction
from kvcli.common import (
    ALL_OPTION,
    ExitCode,
    Settings,
    check_prefix,
    is_bare_name,
    read_input,
    refuse_carriage_return,
    to_plain_prefix,
)
from kvcli.output import render


@click.command()
@click.argument("file", type=click.File("rb"), default="-")
@ALL_OPTION
@click.pass_obj
def txn(settings: Settings, file: BinaryIO, *, allows_all: bool) -> None:
    """Run a transaction from FILE or standard input.

    The input has three blocks, each ended by a blank line: the comparisons, the operations to run if all are true, and
    the operations to run otherwise. Blocks may be empty. Prints SUCCESS or FAILURE, followed by the results of the
    branch that ran. After FAILURE, exits with 1, as cas does.

    The input may have up to 32 MiB and 100,000 statements, and transactions cannot be nested. Prefixes and lease ids
    follow the same rules as in kv-client del and kv-client lease.

    \b
    Comparisons:  value("K") = "V"    with = != < >; false if K is absent
                  mod("K") > 3        also version, create; 0 if absent
                  lease("K") = 694d   a hexadecimal lease id; 0 if none
    Operations:   put K V
                  get K               or: get --prefix K
                  del K               or: del --prefix K
    Values are ordered as bytes, not as numbers.
    Quoting follows shell rules, but a quote ends on its line.
    Write a line break or any byte as in $'one\\ntwo\\xff'.
    Lines starting with # are comments.

    \b
    Example: create a key, or read it if it already exists.
      kv-client txn <<'END'
      version("lock") = 0

    \b
      put lock "me"

    \b
      get lock
      END
    """
    try:
        parsed = parse_transaction(read_input(file))
    except FormatError as error:
        raise click.UsageError(str(error)) from None
    parts: list[Comparison | Operation] = [*parsed.comparisons, *parsed.success, *parsed.failure]
    if not parts:
        raise click.UsageError("the input has no comparison and no operation")
    for part in parts:
        refuse_carriage_return(to_bytes(part.key))

    deleted_prefixes = set()  # as they were written
    for branch in (parsed.success, parsed.failure):
        for index, operation in enumerate(branch):
            if isinstance(operation, Get | Delete) and operation.prefix:
                spelling = to_bytes(operation.key)
                branch[index] = replace(operation, key=to_plain_prefix(spelling))
                if isinstance(operation, Delete):
                    check_prefix(spelling, allows_all=allows_all)
                    deleted_prefixes.add(spelling)

    denials.note_keys((to_bytes(part.key), isinstance(part, Get | Delete) and part.prefix) for part in parts)
    client = settings.connect(writes=any(isinstance(part, Put | Delete) for part in parts))
    for spelling in sorted(deleted_prefixes):
        refuse_literal_star(client, spelling)
    names = sorted(filter(is_bare_name, deleted_prefixes))
    result = commit_guarded(settings, client, parsed, names)
    render.print_txn(result, settings.output)
    if not result.succeeded:
        sys.exit(ExitCode.NEGATIVE_RESULT)
