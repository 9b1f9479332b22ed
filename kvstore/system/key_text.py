"""Recognizes the text of a key where a path belongs, so that it is refused before any message can quote the "path"."""

import re
from typing import Final

KEY_TEXT_PROBLEM: Final = "holds the text of a key or certificate; save that in a file, and give the file's path"

# The same as in `kvclient._secrets`, which a node does not import.
_KEY_TEXT: Final = re.compile(
    r"(-----BEGIN [A-Z0-9 ]+|PRIVATE KEY)-----[\s\\\w]"  # PEM, even if a shell has split it or changed its line breaks
    r"|(?<![\w+/])(MI[GHI]|M[A-H].CAQ|LS0tLS1)[A-Za-z0-9+/]{56}"  # how a DER key, or PEM, begins in base64
)


def has_key_text(value: object) -> bool:
    """Return whether printing `value` would show a key or a certificate."""
    return _KEY_TEXT.search(str(value)) is not None
