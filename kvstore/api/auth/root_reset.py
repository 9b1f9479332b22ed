"""Recovery from a lost root password, for an operator who can write to one node's data directory.

Editing that node's database would make it diverge from the others. Instead, `kv-admin reset-root-password` leaves the
hash of a new password in a file, and the node replicates the change when it next starts.
"""

import asyncio
import logging
import os
from pathlib import Path
from typing import Final

from argon2 import extract_parameters
from kvproto.command_pb2 import AuthCommand, Entry

from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.passwords import hash_password
from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL, ROOT

logger = logging.getLogger(__name__)

_FILE_NAME: Final = "reset-root-password"
_RETRY_S: Final = 0.5


def schedule_root_password_reset(data_dir: Path, password: str) -> None:
    """Make the node set root's password at its next start.

    Raises:
        OSError: If the directory is not writable.
    """
    temporary_path = data_dir / f"{_FILE_NAME}.tmp"
    temporary_path.unlink(missing_ok=True)
    # Mode "x" fails if the path exists, even as a symlink. This code may run as root, under sudo, so it must not write
    # through a symlink that the node's OS user has placed in the directory.
    with temporary_path.open("x") as file:
        file.write(hash_password(password))
        if os.geteuid() == 0:  # the node usually runs as another OS user, which must be able to read the file
            os.fchown(file.fileno(), data_dir.stat().st_uid, -1)
    temporary_path.replace(data_dir / _FILE_NAME)


async def apply_root_password_reset(data_dir: Path, backend: Backend, audit: AuditLog) -> None:
    """Replicate the password hash that `schedule_root_password_reset` saved, if any. Retry until there is a quorum."""
    path = data_dir / _FILE_NAME
    try:
        password_hash = path.read_text()
        extract_parameters(password_hash)  # raises ValueError if the hash is malformed
    except FileNotFoundError:
        return
    except (OSError, ValueError) as error:
        logger.error("cannot read the new root password; run kv-admin again", extra={"path": path, "reason": error})
        return
    while True:
        try:
            await _set_root_password(password_hash, backend, audit)
            break
        except ApiError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # `Backend.write` turns a cancellation into an ApiError, which must not be retried
            await asyncio.sleep(_RETRY_S)
    path.unlink(missing_ok=True)


async def _set_root_password(password_hash: str, backend: Backend, audit: AuditLog) -> None:
    """Make one attempt to replicate the password. Raise `ApiError` if it fails."""
    await backend.wait_for_read_index()
    if ROOT in backend.store.auth.users:
        command = AuthCommand(reset_root_password=password_hash)
        # INTERNAL_PRINCIPAL is the node's own identity, which passes every permission check.
        await backend.write(Entry(auth=command, principal=INTERNAL_PRINCIPAL))
        audit.record(event="admin", method="ResetRootPassword", outcome="ok")
        logger.warning("reset the root password")
    else:
        logger.warning("no root password to reset: there is no root user, and authentication is disabled")
