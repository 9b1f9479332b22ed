"""Detects a private key or certificate that a user has passed in place of the path of its file.

Such a value must be refused early. Otherwise an error message would quote the supposed path, and so reveal the key.
"""

import re
from typing import Final

KEY_TEXT_PROBLEM: Final = "holds the text of a key or certificate; save that in a file, and give the file's path"

# This is a copy of the pattern in `kvclient._secrets`, because a node does not import the client library.
_KEY_TEXT: Final = re.compile(
    r"(-----BEGIN [A-Z0-9 ]+|PRIVATE KEY)-----[\s\\\w]"  # PEM, even if a shell has split it or changed its line breaks
    r"|(?<![\w+/])(MI[GHI]|M[A-H].CAQ|LS0tLS1)[A-Za-z0-9+/]{56}"  # the start of a base64-encoded DER key or PEM file
)


def has_key_text(value: object) -> bool:
    """Return whether printing `value` would show a key or a certificate."""
    return _KEY_TEXT.search(str(value)) is not None
