"""Prevents a backup or an export from being written to a path that a node uses in its data directory."""

import errno
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

# The names of a node's files. They are repeated from `kvstore.acceptor_log.directory`, because the client must not
# import the server.
_NODE_FILE: Final = re.compile(
    r"(acceptor\.db|high-water|state\.db)([.-].*)?|state-(clean-shutdown|corrupt|from-backup|was-restored)|diverged"
    r"|(owners\.)?lock|node\.(lock|sock)|(audit|node)\.log(\.\d+)?|(embedded|settings)\.toml|reserve"
    r"|last-backup|log-rolled-back|reset-root-password|new-cluster|old-cluster-\d+"
)


def refuse_node_file(path: str | os.PathLike[str]) -> None:
    """Raise `PermissionError` if `path` is, or links to, a file that a node keeps in its data directory.

    The path is refused even if the file does not exist yet. The node would mistake a new file of that name for one of
    its own files, such as a WAL or a marker of corruption.
    """
    for file in (Path(path), Path(os.path.realpath(path))):
        if _NODE_FILE.fullmatch(file.name.lower()) and _is_data_directory(file.parent):
            reason = "that name is reserved for a node's files in its data directory; choose another directory"
            raise PermissionError(errno.EPERM, reason, os.fspath(path))


def _is_data_directory(directory: Path) -> bool:
    if any(os.path.exists(directory / name) for name in ("acceptor.db", "high-water")):
        return True
    # A data directory that has just been restored contains only `state.db`. A backup or another program's database may
    # have that name too, so check the file's header.
    with suppress(OSError):
        if (directory / "state.db").is_file():
            with (directory / "state.db").open("rb") as file:
                header = file.read(72)
            return header.startswith(b"SQLite format 3\0") and header[68:] == b"kvst"  # SQLite's application id
    return False
