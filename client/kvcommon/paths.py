"""Checks and expands the paths that users give to commands.

A shell does not expand the tilde in `--data-dir=~/kv` or in a quoted word, and systemd, cron's variables and Kubernetes
do not expand it at all.
"""

import os

from kvcommon.shell import quote


def refuse_carriage_return(path: str) -> None:
    """Raise `ValueError` if `path` has a carriage return, with which it would silently name another file."""
    if "\r" in path:
        raise ValueError(
            f"{path!r} contains a carriage return; if it comes from a script or file with CRLF line ends, convert that "
            "file with dos2unix, and rename any file that has been created under this name"
        )


def expand_path(path: str) -> str:
    """Expand a leading `~`. Raise `ValueError` for a carriage return, or if the path exists with a literal tilde."""
    refuse_carriage_return(path)
    expanded = os.path.expanduser(path)
    if expanded != path and os.path.lexists(path):
        raise ValueError(f"{path} can mean {quote(expanded)} or {quote(f'./{path}')}; give one of these paths")
    return expanded
