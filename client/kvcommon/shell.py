"""Quotes the words of the commands that messages suggest, so that a user can paste them into a shell."""

import os
import shlex
from collections.abc import Iterable


def quote(word: str | bytes | os.PathLike[str]) -> str:
    r"""Quote a key, name or path as one word of a shell command.

    A word with a character that cannot be seen or copied, such as a no-break space, is written in the `$'\xc2\xa0'`
    syntax of bash and zsh.
    """
    raw = word if isinstance(word, bytes) else os.fspath(word).encode("utf-8", "surrogateescape")
    text = raw.decode("utf-8", "surrogateescape")
    if text.isprintable():
        return shlex.quote(text)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in raw) + "'"


def join(words: Iterable[str | bytes | os.PathLike[str]]) -> str:
    """Return the shell command that consists of `words`."""
    return " ".join(map(quote, words))
