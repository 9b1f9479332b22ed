"""The arguments and options that several commands of `kv-admin` share."""

import os
import re
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any, Final

import click
from kvcli.common import OUTPUT_FORMATS
from kvcli.parsing.credentials import CredentialOptions, credential_options
from kvcommon.paths import expand_path

from kvstore.admin.encryption import Identities, Recipients, parse_identities, parse_recipients, read_key_file
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import check_url, hide_secrets, is_local
from kvstore.cli.paths import UserPath
from kvstore.recovery.versions import refuse_outdated_data
from kvstore.system.volumes import describe_missing_volume


class Refused(click.ClickException):
    """A usage error that is reported in one line."""

    exit_code = click.UsageError.exit_code


def _check_format(_ctx: click.Context, _parameter: click.Parameter, directory: Path) -> Path:
    """Refuse a data directory whose cluster version is too low (a click callback)."""
    refuse_outdated_data(directory)
    return directory


def connection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the credential options to a command, and call the command with `endpoints` and `credentials`.

    If a saved context (see `kv-client context`) applies, both arguments come from that context. Options on the command
    line override the context's credentials.
    """

    @wraps(command)
    def wrapper(*, endpoints: tuple[str, ...], credentials: CredentialOptions, **options: Any) -> None:
        joined, credentials = credentials.apply_context(",".join(endpoints))
        if not joined:
            raise click.UsageError(
                "Missing ENDPOINTS: give client addresses such as localhost:2379, set KV_ENDPOINTS, or use --context"
            )
        command(endpoints=joined, credentials=credentials, **options)

    return credential_options(wrapper)


def check_destination(_ctx: click.Context, _parameter: click.Parameter, destination: str | Path) -> str | Path:
    """Refuse an unusable destination (a click callback).

    A destination is refused if it is empty, is a malformed URL, is an HTTP(S) URL, or looks like an endpoint. The last
    case arises if the user forgets the destination, because click then takes the last endpoint as the destination. The
    command would write to a file with a name such as `db1:2379`. A remote place in the notation of scp or rclone is
    refused too, because the backup would silently stay on this machine.
    """
    if re.fullmatch(r"(https?:/+)?([\w.-]+|\[.*\]):\d{2,5}/?(,.*)?", str(destination)):
        raise click.BadParameter(f"{destination} looks like an endpoint; add a destination after it")
    if re.search(r"(^|::)https?://", str(destination)):  # fsspec chains protocols with ::
        raise click.BadParameter(
            f"cannot write to {hide_secrets(str(destination))}, because a web server may report success without "
            "storing anything; give a local path, or a URL of object storage such as s3://bucket/name"
        )
    try:
        check_url(str(destination))
    except AdminError as error:
        raise click.BadParameter(str(error)) from None
    if _is_remote_without_url(str(destination)):  # the message leaves it out, because it may hold a password
        raise click.BadParameter(
            "write a remote destination as a URL, such as sftp://user@host/srv/backups or s3://bucket/backups; "
            "for a local name with a colon, give the absolute path"
        )
    if re.match(r"(s?ftp|ssh)://(.*@)?[^/]*/~", str(destination)):
        raise click.BadParameter("a server does not expand ~; give the whole path, as in sftp://host/home/ada/backups")
    if is_local(str(destination)) and (problem := describe_missing_volume(Path(destination))):
        raise AdminError(problem)
    return destination


def _is_remote_without_url(destination: str) -> bool:
    """Return whether a path begins like `host:`, `user@host:` or `s3//`. A time, such as 09:30, does not count."""
    if not is_local(destination) or destination.startswith("file:/"):
        return False
    start = destination.partition("/")[0]
    if "@" not in start:
        start = re.sub(r"(?<![a-zA-SU-Z.\d])\d\d(:\d\d)+(?!\d)", "", start)
    return ":" in start or destination.startswith(("s3//", "gs//", "sftp//", "ftp//"))


def _parse_recipients(_ctx: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]) -> Recipients:
    try:
        return [recipient for text in texts for recipient in _parse_keys_or_file(text)]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_keys_or_file(text: str) -> Recipients:
    # Try the text first. Otherwise a file that is named like a key could substitute another key for it.
    try:
        return parse_recipients(text)
    except ValueError:
        if not os.path.exists(os.path.expanduser(text)):
            raise
    with open(expand_path(text), "rb") as file:
        return parse_recipients(read_key_file(file))


def _read_identities(_ctx: click.Context, _parameter: click.Parameter, paths: tuple[Path, ...]) -> Identities:
    identities = []
    for path in paths:
        try:
            with path.open("rb") as file:
                identities += parse_identities(read_key_file(file), partial(_ask_passphrase, path))
        except ValueError as error:
            raise click.BadParameter(f"{path}: {error}") from None
    return identities


def _ask_passphrase(key: Path) -> str:
    """Ask at the terminal, or raise `OSError` if there is none."""
    open("/dev/tty").close()  # without a terminal, the prompt would read standard input, which may hold the backup
    return str(click.prompt(f"Passphrase of {key}", hide_input=True, err=True))


class _Directory(UserPath):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":  # an unset variable, which `Path` would turn into the working directory
            self.fail("the path is empty; give a data directory, or . for the working directory", param, ctx)
        return super().convert(value, param, ctx)


DIRECTORY: Final = _Directory(path_type=Path, file_okay=False)

# Decorators for the parameters that several commands share.
directory_argument = click.argument("directory", metavar="DIR", type=DIRECTORY, callback=_check_format)
output_option = click.option(
    "-o", "--output", type=OUTPUT_FORMATS, default="table", help="Output format, as in kv-client."
)
endpoints_argument = click.argument("endpoints", metavar="[ENDPOINTS]", nargs=-1, envvar="KV_ENDPOINTS")
encrypt_to_option = click.option(
    "--encrypt-to",
    "recipients",
    metavar="RECIPIENT",
    multiple=True,
    callback=_parse_recipients,
    help="Encrypt in the age format to this public key, such as age1..., or to the keys in this file. Repeat the "
    "option to let any one of several keys decrypt.",
)
identity_option = click.option(
    "--identity",
    "identities",
    type=UserPath(path_type=Path, exists=True, dir_okay=False),
    multiple=True,
    callback=_read_identities,
    help="Decrypt with the private key in this file, which is from age-keygen or is an SSH key. May be repeated.",
)
moment_option = click.option(
    "--to",
    "moment",
    metavar="MOMENT",
    help="The point in an archive to restore: a revision, an ISO 8601 time, or a duration such as 15m, which means "
    "that long ago. A time without a zone is local time.  [default: the latest]",
)
