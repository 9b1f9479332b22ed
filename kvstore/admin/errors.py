"""The errors that `kv-admin` reports to the operator."""

from pathlib import Path


class AdminError(Exception):
    """An operation failed. The one-line message gives the cause and the remedy."""


class UnusableBackup(AdminError):
    """A backup or a file of an archive is missing, damaged or the wrong file. Another backup may still be usable."""


def require_file(data_dir: Path, name: str) -> Path:
    """Return the path of a file that every data directory has, or raise `AdminError` if it is missing."""
    if not (data_dir / name).exists():
        raise AdminError(f"{data_dir} has no {name}; is it a node's data directory?")
    return data_dir / name
