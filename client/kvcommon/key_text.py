"""Keeps a private key or a password out of messages when the user passes the secret itself instead of its path."""

import os
import re
from typing import Final

KEY_TEXT_PROBLEM: Final = "holds the text of a key or certificate; save that in a file, and give the file's path"

_KEY_TEXT: Final = re.compile(
    r"(-----BEGIN [A-Z0-9 ]+|PRIVATE KEY)-----[\s\\\w]"  # PEM, even if a shell has split it or changed its line breaks
    # The start of a DER key or of a PEM file, encoded in base64.
    r"|(?<![\w+/])(MI[GHI]|M[A-H].CAQ|LS0tLS1)[A-Za-z0-9+/]{56}"
    r"|(?i:AGE-SECRET-KEY-(PQ-)?1)\w"
)


def has_key_text(value: object) -> bool:
    """Return whether printing `value` would show a key or a certificate."""
    return _KEY_TEXT.search(str(value)) is not None


def cut_at_key_text(message: str) -> str:
    """Return `message` up to the first key or certificate in it.

    Everything from there on is dropped, not just the key. A message may quote a key without its `-----END` line, so
    there is no reliable way to tell where the key ends.
    """
    match = _KEY_TEXT.search(message)
    return message if match is None else f"{message[: match.start()]}... (the text of a key or certificate is left out)"


def is_surely_path(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is clearly the path of a file, and therefore safe to print.

    Otherwise it may be a password or key that the user has passed in place of a path.
    """
    text = os.fsdecode(path)
    # Strip the slash so that `/` does not count as an existing directory. Otherwise a random password that begins with
    # a slash would pass for a path.
    is_in_a_directory = os.path.isdir(os.path.dirname(text).rstrip("/"))
    return (os.path.lexists(text) or is_in_a_directory or text.endswith((".key", ".pem"))) and not has_key_text(text)
