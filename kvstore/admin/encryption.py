"""Encrypts backups and the files of archives in the age format (https://age-encryption.org/v1), through pyrage.

The terms are age's. A *recipient* is a public key, which is all that a writer needs. An *identity* is the private key
that decrypts. `kvstore.cli.admin.options` has the options `--encrypt-to` and `--identity`.
"""

import importlib
import io
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import IO, Any, Final, Protocol, TypeAlias

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from kvcommon.backup_files import AGE_MAGIC
from kvcommon.limits import read_limited

from kvstore.admin.errors import AdminError, UnusableBackup, install_command
from kvstore.admin.scratch import scratch_directory
from kvstore.system.threads import start_in_own_thread

# pyrage's objects. It is optional, and has no type annotations.
Recipients: TypeAlias = Sequence[Any]
Identities: TypeAlias = Sequence[Any]

_KEY_FILE_BYTES_MAX: Final = 1 << 20
_PUBLIC_KEY: Final = re.compile(r"age1\w{58}|AAAA[BC]3Nza")  # how the keys of age and of SSH begin
_POST_QUANTUM: Final = (
    "post-quantum keys, which age-keygen makes from version 1.4, are not supported; "
    "create a key with `age-keygen -pq=false`, or with `ssh-keygen -t ed25519`"
)
_PIPE_BYTES: Final = 1 << 16


class Writable(Protocol):
    """A destination for bytes, such as a buffered file."""

    def write(self, data: bytes, /) -> int:
        """Take all of `data`, and return its length."""


class IdentityNeeded(AdminError):
    """A file is encrypted, and no identity or a wrong identity was given. The file is not known to be damaged."""


def _pyrage() -> ModuleType:
    try:
        return importlib.import_module("pyrage")
    except ImportError:
        raise AdminError(f"encryption needs the package's extra `age`; run {install_command('age')}") from None


def read_key_file(file: IO[bytes]) -> str:
    """Return the text of a file with keys."""
    data = read_limited(file, limit_bytes=_KEY_FILE_BYTES_MAX, subject="the file of keys")
    # Windows PowerShell saves redirected output as UTF-16.
    return data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", errors="replace")


def _key_lines(text: str) -> list[str]:
    return [line for line in map(str.strip, text.splitlines()) if not line.startswith("#")]


def parse_recipients(text: str) -> list[Any]:
    """Return the recipients for the age or SSH public keys in `text`, one on each line, or raise `ValueError`."""
    age = _pyrage()
    lines = list(filter(None, _key_lines(text)))
    if any(line.startswith("age1pq1") for line in lines):
        raise ValueError(_POST_QUANTUM)
    # pyrage would take a key that follows an SSH key on its line for a comment.
    if any(len(_PUBLIC_KEY.findall(line)) > 1 for line in lines):
        raise ValueError("a line has several public keys; put each key on a line of its own")
    with suppress(age.RecipientError):
        if lines:
            return [(age.ssh if line.startswith("ssh-") else age.x25519).Recipient.from_str(line) for line in lines]
    # Do not quote the text, which may be a private key.
    raise ValueError(
        "expected public keys, such as age1... or 'ssh-ed25519 AAAA...', or a file with one on each line; "
        "`age-keygen -y FILE` prints the public key of an identity file"
    )


def parse_identities(text: str, ask_passphrase: Callable[[], str]) -> list[Any]:
    """Return the identities in a file from `age-keygen` or in an SSH private key, or raise `ValueError`."""
    age = _pyrage()
    text = "\n".join(_key_lines(text)).strip()
    with suppress(age.IdentityError):
        if re.match(r"-----BEGIN [A-Z ]*PRIVATE KEY", text):
            return [age.ssh.Identity.from_buffer(_unlock_ssh_key(text.encode(), ask_passphrase))]
        # A key that cannot be a recipient here is of no use, but the file's other keys may be.
        if keys := [key for key in text.split() if not key.startswith(("AGE-SECRET-KEY-PQ-", "AGE-PLUGIN-"))]:
            return [age.x25519.Identity.from_str(key) for key in keys]
        if "AGE-SECRET-KEY-PQ-" in text:
            raise ValueError(_POST_QUANTUM)
    raise ValueError(
        "expected a private key: a file from age-keygen, or an SSH key of the type ed25519 or RSA. "
        "For an age key with a passphrase, use --identity <(age --decrypt FILE)"
    )


def _unlock_ssh_key(key: bytes, ask_passphrase: Callable[[], str]) -> bytes:
    """Return a private key in OpenSSH's format and without a passphrase, which is the form that pyrage reads."""
    load = serialization.load_ssh_private_key if b"BEGIN OPENSSH" in key else serialization.load_pem_private_key
    try:
        try:
            unlocked = load(key, None)
        except TypeError:  # it has a passphrase
            unlocked = load(key, ask_passphrase().encode())
        form = serialization.PrivateFormat.OpenSSH
        return unlocked.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
    except (ValueError, TypeError, OSError, UnsupportedAlgorithm, InvalidTag):
        raise ValueError(
            "cannot read the SSH key. If it has a passphrase, type that correctly at a terminal, or give a copy of "
            "the key from which `ssh-keygen -p -N '' -f COPY` has removed the passphrase"
        ) from None


def is_encrypted(start: bytes) -> bool:
    """Return whether a file that begins with `start` is in the age format."""
    return start.startswith(AGE_MAGIC)


class _Streams:
    """The input and output of a call of pyrage. Leaving the `with` block raises the first error of either stream.

    pyrage turns such an error into one of its own, which would make a full disk look like a damaged file. It even
    ignores an error in its last write.
    """

    def __init__(self, source: IO[bytes], target: Writable) -> None:
        self._source = source
        self._target = target
        self._error: BaseException | None = None

    def __enter__(self) -> "_Streams":
        return self

    def __exit__(self, *_details: object) -> None:
        if self._error is not None:
            raise self._error from None

    def read(self, size: int) -> Any:
        return self._call(self._source.read, size)

    def write(self, data: bytes) -> Any:
        return self._call(self._target.write, data)

    def flush(self) -> None:
        pass  # left to the owner of the target

    def _call(self, method: Callable[..., Any], *arguments: object) -> Any:
        try:
            return method(*arguments)
        except BaseException as error:
            self._error = self._error or error
            raise


def encrypt(source: IO[bytes], target: Writable, recipients: Recipients) -> None:
    """Encrypt the rest of `source` into `target`, in constant memory."""
    with _Streams(source, target) as streams:
        _pyrage().encrypt_io(streams, streams, list(recipients))


@contextmanager
def encrypting(target: Writable, recipients: Recipients) -> Iterator[IO[bytes]]:
    """Yield a stream that encrypts what is written to it into `target`, which is complete when the block ends.

    pyrage can only pull its input, so it runs in a thread that reads from a pipe. If the thread fails, writes to the
    stream fail too, and leaving the block raises the thread's error.
    """
    read_end, write_end = os.pipe()

    def run() -> None:
        with open(read_end, "rb", buffering=_PIPE_BYTES) as source:
            encrypt(source, target, recipients)

    result = start_in_own_thread(run)
    try:
        with suppress(BrokenPipeError), open(write_end, "wb") as stream:
            yield stream
    finally:
        result.result()


def decrypt(source: IO[bytes], target: IO[bytes], identities: Identities, *, name: str) -> None:
    """Decrypt the rest of `source` into `target`, in constant memory.

    Args:
        name: How an error names the source.

    Raises:
        IdentityNeeded: If none of `identities` decrypts it.
        UnusableBackup: If it is damaged or truncated.
    """
    if not identities:
        raise IdentityNeeded(f"{name} is encrypted; give the file with its private key as --identity FILE")
    age = _pyrage()
    with _Streams(source, target) as streams:
        try:
            age.decrypt_io(streams, streams, list(identities))
        except (age.DecryptError, OSError) as error:
            if error.args == _wrong_identity_error().args:
                raise IdentityNeeded(
                    f"{name} is encrypted to another key than the one in --identity; "
                    "give the private key for a recipient that was passed to --encrypt-to"
                ) from None
            raise UnusableBackup(f"{name} is damaged or truncated ({error}); use another backup") from None


def _wrong_identity_error() -> Exception:
    """Provoke pyrage's error for a wrong identity. It has the same type as the error for a damaged header."""
    age = _pyrage()
    try:
        age.decrypt(age.encrypt(b"", [age.x25519.Identity.generate().to_public()]), [])
    except Exception as error:
        return error
    raise AssertionError("a file was decrypted without an identity")


def encrypt_bytes(data: bytes, recipients: Recipients) -> bytes:
    """Return `data` encrypted, or unchanged if there are no recipients."""
    if not recipients:
        return data
    encrypt(io.BytesIO(data), target := io.BytesIO(), recipients)
    return target.getvalue()


def decrypt_bytes(data: bytes, identities: Identities, *, name: str) -> bytes:
    """Return `data` decrypted, or unchanged if it is not encrypted. The errors are those of `decrypt`."""
    if not is_encrypted(data):
        return data
    decrypt(io.BytesIO(data), target := io.BytesIO(), identities, name=name)
    return target.getvalue()


@contextmanager
def decrypted(path: Path, identities: Identities, *, name: str) -> Iterator[Path]:
    """Yield a private, decrypted copy of a file in $TMPDIR, or `path` itself if that is not an encrypted file.

    The errors are those of `decrypt`.
    """
    if not is_encrypted_file(path):
        yield path
        return
    with scratch_directory() as directory:
        plain = directory / path.name
        with path.open("rb") as source, plain.open("wb") as target:
            decrypt(source, target, identities, name=name)
        try:
            yield plain
        except AdminError as error:
            error.args = (str(error).replace(str(plain), name),)
            raise


def is_encrypted_file(path: Path) -> bool:
    """Return whether `path` is a regular file in the age format."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return is_encrypted(file.read(len(AGE_MAGIC)))
