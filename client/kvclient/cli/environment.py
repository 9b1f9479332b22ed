"""`kv-client exec`: run a program with keys as its environment variables."""

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import click

from kvclient.blocking.client import Client
from kvclient.cli.common import BYTES, ExitCode, Settings, check_command, fail, preview, print_error, to_folder
from kvclient.cli.processes import replace_process
from kvclient.model.results import KeyValue

# These choose the code that a program loads. Permission to write its settings should not include that.
_PROTECTED: Final = re.compile(
    r"PATH|PATHEXT|COMSPEC"
    r"|LD_\w*|DYLD_\w*|LIBPATH|GCONV_PATH|GLIBC_TUNABLES|LOCPATH|NLSPATH"  # the dynamic loader and the C library
    r"|BASH_ENV|BASHOPTS|SHELLOPTS|IFS|PS4|ZDOTDIR"  # shells
    r"|PYTHON(PATH|HOME|STARTUP|USERBASE|WARNINGS)|NODE_(OPTIONS|PATH)|(PERL5?|RUBY)(LIB|OPT)"
    r"|CLASSPATH|(JAVA_TOOL|JDK_JAVA|_JAVA)_OPTIONS"
)
_VARIABLE_BYTES_MAX: Final = 128 * 1024 - 2  # of a name and its value; Linux's MAX_ARG_STRLEN, less "=" and NUL


@click.command(name="exec")
@click.option(
    "--prefix", type=BYTES, multiple=True, required=True, metavar="FOLDER", help="The keys to pass. May be repeated."
)
@click.argument("command", type=BYTES, nargs=-1, required=True, metavar="-- COMMAND...")
@click.pass_obj
def exec_(settings: Settings, command: tuple[bytes, ...], *, prefix: tuple[bytes, ...]) -> None:
    """Run COMMAND with keys as environment variables.

    Reads the keys at a single revision, then replaces itself with COMMAND, which therefore has the same process id and
    gets all signals. A variable is named after the rest of its key, in upper case and with "_" for anything but letters
    and digits: under app/, the key app/db/host is DB_HOST. It overrides an inherited variable. A FOLDER that ends with
    a letter or digit is completed with "/".

    Exits with 1 if a FOLDER has no usable key, and with 3 if two keys would have the same name.

    A key is left out, with a warning, if its value has a zero byte or takes 128 KiB, or if it would set a variable that
    selects code to load, such as PATH, LD_*, DYLD_*, BASH_ENV, PYTHONPATH or NODE_OPTIONS.

    \b
    Examples:
      kv-client exec --prefix app/ -- ./server --port 8080
      kv-client exec --prefix app/ --prefix secrets/app/ -- printenv DB_HOST
    """
    if not all(prefix):
        raise click.UsageError("--prefix is empty, which would pass every key; name a folder such as app/")
    check_command(command)
    folders = [to_folder(each) for each in prefix]
    with settings.connect() as client:
        variables = _read_variables(client, folders)
    try:
        replace_process(command, variables)
    except OSError as error:
        size = sum(len(name) + len(value) for name, value in variables.items())
        fail(
            ExitCode.USAGE,
            f"cannot run {preview(command[0])} with {len(variables)} variables of {size} characters: {error.strerror}",
        )


def _read_variables(client: Client, folders: Sequence[bytes]) -> dict[str, str]:
    revision = client.get(folders[0], prefix=True, count_only=True).revision
    sources: dict[str, KeyValue] = {}
    for folder in folders:
        usable = list(_name_usable_keys(client.scan(folder, revision=revision), folder))
        if not usable:
            fail(ExitCode.NEGATIVE_RESULT, f"no usable key begins with {preview(folder)}, so the command was not run")
        for name, kv in usable:
            if (other := sources.setdefault(name, kv)).key != kv.key:
                fail(ExitCode.FAILED, f"{preview(other.key)} and {preview(kv.key)} would both be {name}; rename one")
    return {name: _decode(kv.value) for name, kv in sources.items()}


def _name_usable_keys(kvs: Iterable[KeyValue], folder: bytes) -> Iterator[tuple[str, KeyValue]]:
    """Yield each key that can be a variable, with that variable's name, and warn of the others."""
    for kv in kvs:
        name = re.sub(r"\W", "_", _decode(kv.key.removeprefix(folder))).upper()
        if not name:
            reason = "its name ends with the prefix"
        elif _PROTECTED.fullmatch(name):
            reason = f"{name} selects the code that programs load"
        elif b"\0" in kv.value:
            reason = "a variable cannot hold a zero byte"
        elif len(name.encode()) + len(kv.value) > _VARIABLE_BYTES_MAX:
            reason = f"a variable cannot hold {len(kv.value)} bytes"
        else:
            yield name, kv
            continue
        print_error(f"warning: left out {preview(kv.key)}, because {reason}")


def _decode(raw: bytes) -> str:
    return raw.decode(sys.getfilesystemencoding(), "surrogateescape")  # on Windows, `os.fsdecode` can fail
