"""`kv-client exec`: run a program with keys as its environment variables."""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import click
from kvclient.model.results import KeyValue
from kvclient.tools import CommandClient
from kvcommon.shell import quote

from kvcli import denials
from kvcli.common import (
    BYTES,
    ExitCode,
    Settings,
    check_command,
    fail,
    preview,
    print_error,
    refuse_other_user,
    to_folder,
)
from kvcli.processes.runner import replace_process

# A key is not allowed to set any of these variables, so that a key such as `app/path` cannot break the command by
# accident. This is no defense against an attacker who can write keys, because many other variables are just as
# dangerous.
_PROTECTED: Final = ("PATH", "LD_PRELOAD", "LD_LIBRARY_PATH", "DYLD_INSERT_LIBRARIES", "DYLD_LIBRARY_PATH")
# The most bytes that a variable's name and value may have together: Linux's MAX_ARG_STRLEN, minus "=" and the final
# NUL.
_VARIABLE_BYTES_MAX: Final = 128 * 1024 - 2


@click.command(name="exec")
@click.option(
    "--prefix",
    type=BYTES,
    multiple=True,
    required=True,
    metavar="FOLDER",
    help="The folder whose keys become variables. May be repeated.",
)
@click.option("--separator", default="_", show_default=True, help='The text that replaces "/" in variable names.')
@click.option(
    "--keep-names",
    is_flag=True,
    help="Keep the case and punctuation of names, for example for keys that were imported from a .env file.",
)
@click.option(
    "--exclude", "excluded_keys", type=BYTES, multiple=True, metavar="KEY", help="Leave out KEY. May be repeated."
)
@click.option(
    "--allow-empty",
    is_flag=True,
    help="If a FOLDER has no usable key, warn and run COMMAND anyway, even if all folders are empty.",
)
@click.option(
    "--serializable",
    is_flag=True,
    help="Read the endpoint's local state, which may be stale. Needs no quorum, unless you log in with a password.",
)
@click.argument("command", type=BYTES, nargs=-1, required=True, metavar="-- COMMAND...", callback=refuse_other_user)
@click.pass_obj
def exec_(
    settings: Settings,
    command: tuple[bytes, ...],
    *,
    prefix: tuple[bytes, ...],
    separator: str,
    keep_names: bool,
    excluded_keys: tuple[bytes, ...],
    allow_empty: bool,
    serializable: bool,
) -> None:
    """Run COMMAND with keys as environment variables.

    Reads the keys in FOLDER at a single revision. kv-client then replaces itself with COMMAND, which therefore has the
    same process id and gets all signals. As a FOLDER, app means app/.

    A variable's name is the part of the key after FOLDER, in upper case, with "_" in place of every character that is
    not a letter or digit. For example, with --prefix app/, the key app/db/host sets DB_HOST. A key overrides an
    inherited variable of the same name. If several folders set the same variable, the last folder wins.

    A key cannot become a variable if its value contains a zero byte, or if the variable would take 128 KiB or more. A
    key also may not set PATH, LD_PRELOAD, LD_LIBRARY_PATH or their counterparts on macOS. If FOLDER has such a key,
    COMMAND is not run unless you name the key with --exclude.

    Environment variables can make most programs run other code. Assume that anyone who can write to FOLDER can run code
    with the privileges of COMMAND.

    Exits with 1 if a FOLDER has no usable key. Exits with 3 if a key cannot become a variable, or if two keys in one
    FOLDER would set the same variable.

    \b
    Examples:
      kv-client exec --prefix app/ -- ./server --port 8080
      kv-client exec --prefix app/ --prefix secrets/app/ -- printenv DB_HOST
      kv-client exec --prefix app/ --separator __ -- printenv DB__HOST
      kv-client exec --prefix infra/ --keep-names -- printenv TF_VAR_region
    """
    if not all(prefix):
        raise click.UsageError("--prefix is empty, which would pass every key; name a folder such as app/")
    check_command(command)

    folders = [to_folder(path) for path in prefix]
    denials.note_keys((folder, True) for folder in folders)
    to_name = partial(_variable_name, separator=separator, keep_names=keep_names)
    with settings.connect(writes=False) as client:
        variables = _read_variables(
            client, folders, to_name, excluded_keys=excluded_keys, allow_empty=allow_empty, serializable=serializable
        )

    try:
        replace_process(command, variables)
    except OSError as error:
        size = sum(len(name) + len(value) for name, value in variables.items())
        fail(
            ExitCode.USAGE,
            f"cannot run {preview(command[0])} with {len(variables)} variables of {size} characters: {error.strerror}",
        )


def _variable_name(path: str, *, separator: str, keep_names: bool) -> str:
    """Convert the part of a key after its folder to a variable's name: by default, `db/host` to `DB_HOST`."""
    if not keep_names:
        path = re.sub(r"[^\w/]", "_", path).upper()
    name = path.replace("/", separator)
    return name.upper() if sys.platform == "win32" else name  # Windows ignores the case of variables


def _read_variables(
    client: CommandClient,
    folders: Sequence[bytes],
    to_name: Callable[[str], str],
    *,
    excluded_keys: Sequence[bytes],
    allow_empty: bool,
    serializable: bool,
) -> dict[str, str]:
    """Read all folders at one revision, and return the variables. Later folders override earlier folders."""
    revision = client.get(folders[0], prefix=True, count_only=True, serializable=serializable).revision
    kv_by_name: dict[str, KeyValue] = {}
    empty_folders = []
    for folder in folders:
        folder_kvs: dict[str, KeyValue] = {}
        scan = client.scan(folder, revision=revision, serializable=serializable)
        kvs = (kv for kv in scan if kv.key not in excluded_keys)
        for name, kv in _name_keys(kvs, folder, to_name):
            if name in folder_kvs:
                keys = f"{preview(folder_kvs[name].key)} and {preview(kv.key)}"
                fail(ExitCode.FAILED, f"{keys} would both set the variable {name}; rename one of the keys")
            folder_kvs[name] = kv
        if not folder_kvs:
            empty_folders.append(preview(folder))
        kv_by_name |= folder_kvs

    if empty_folders:
        problem = f"no usable key begins with {' or '.join(empty_folders)}"
        # By default, any empty folder is an error, even if the other folders have keys. The folder's name may have a
        # typo, and the command would then run without some of its settings.
        if not allow_empty:
            advice = "check the name, or pass --allow-empty"
            fail(ExitCode.NEGATIVE_RESULT, f"{problem}, so the command was not run; {advice}")
        print_error(f"warning: {problem}")
    return {name: _decode(kv.value) for name, kv in kv_by_name.items()}


def _name_keys(kvs: Iterable[KeyValue], folder: bytes, to_name: Callable[[str], str]) -> Iterator[tuple[str, KeyValue]]:
    """Yield (variable name, key) for each key. Exit if a key cannot become a variable."""
    for kv in kvs:
        name = to_name(_decode(kv.key.removeprefix(folder)))
        if not name:
            # Such a key marks the folder itself. No program can be waiting for a variable without a name.
            print_error(f"warning: left out {preview(kv.key)}, because nothing follows the prefix")
            continue
        if name in _PROTECTED:
            reason = f"{name} controls which code programs load"
        elif "=" in name or "\0" in name:
            reason = "the name of a variable cannot hold = or a zero byte"
        elif b"\0" in kv.value:
            reason = "a variable cannot hold a zero byte"
        elif len(name.encode(errors="surrogateescape")) + len(kv.value) > _VARIABLE_BYTES_MAX:
            reason = f"a variable cannot hold {len(kv.value)} bytes"
        else:
            yield name, kv
            continue
        fail(
            ExitCode.FAILED,
            f"{preview(kv.key)} cannot become a variable, because {reason}, so the command was not run; "
            f"change or rename the key, or pass --exclude {quote(kv.key)}",
        )


def _decode(raw: bytes) -> str:
    return raw.decode(sys.getfilesystemencoding(), "surrogateescape")  # on Windows, `os.fsdecode` can fail
