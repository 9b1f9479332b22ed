"""Recovery from a lost root password, for an operator who can write to one node's data directory.

Editing that node's database would make it diverge from the others. Instead, `kv-admin reset-root-password` leaves the
hash of a new password in a file, and the node replicates the change when it next starts.

That start may come months later, for example if the command was run on every host but only one node was restarted. So
the file also records which password the reset replaces, by its `User.password_id`. If root's password has changed since
then, the node drops the reset.
"""

import asyncio
import logging
import os
from contextlib import closing
from pathlib import Path
from typing import Final

from argon2 import extract_parameters
from kvproto.command_pb2 import AuthCommand, Entry

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.passwords import hash_password
from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError
from kvstore.state.auth.access_control import ROOT, read_auth_rows

logger = logging.getLogger(__name__)

RESET_FILE_NAME: Final = "reset-root-password"
_RETRY_S: Final = 0.5
_FILE_LENGTH_MAX: Final = 4096  # a valid file has about 100 characters


def schedule_root_password_reset(data_dir: Path, password: str) -> None:
    """Make the node set root's password at its next start.

    Raises:
        OSError: If the directory is not writable.
        sqlite3.Error: If the state database cannot be read.
        StateCorrupt: If the users in the state database are damaged.
    """
    with closing(open_state_read_only(data_dir / "state.db")) as connection:
        root = read_auth_rows(connection)["user"].get(ROOT)
    password_id = root["password_id"] if root else 0

    temporary_path = data_dir / f"{RESET_FILE_NAME}.tmp"
    temporary_path.unlink(missing_ok=True)
    # Mode "x" fails if the path exists, even as a symlink. This code may run as root, under sudo, so it must not write
    # through a symlink that the node's OS user has placed in the directory.
    with temporary_path.open("x") as file:
        file.write(f"{password_id} {hash_password(password)}")
        if os.geteuid() == 0:  # the node usually runs as another OS user, which must be able to read the file
            os.fchown(file.fileno(), data_dir.stat().st_uid, -1)
    temporary_path.replace(data_dir / RESET_FILE_NAME)


def read_root_password_reset(path: Path) -> tuple[int, str]:
    """Return the id of the password that a pending reset replaces, and the hash of the new password.

    Raises:
        OSError: If the file is missing or cannot be read.
        ValueError: If the file is malformed.
    """
    with path.open() as file:
        number, _, password_hash = file.read(_FILE_LENGTH_MAX).partition(" ")
    if not number.isdecimal():
        raise ValueError("the file does not say which password it replaces")
    extract_parameters(password_hash)
    return int(number), password_hash


async def apply_root_password_reset(data_dir: Path, backend: Backend, audit: AuditLog) -> None:
    """Replicate the password hash that `schedule_root_password_reset` saved, if any. Retry until there is a quorum."""
    path = data_dir / RESET_FILE_NAME
    try:
        password_id, password_hash = read_root_password_reset(path)
    except FileNotFoundError:
        return
    except (OSError, ValueError) as error:
        logger.error("cannot read the new root password; run kv-admin again", extra={"path": path, "reason": error})
        return
    while True:
        try:
            await _set_root_password(password_id, password_hash, backend, audit)
            break
        except ApiError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # `Backend.write` turns a cancellation into an ApiError, which must not be retried
            await asyncio.sleep(_RETRY_S)
    path.unlink(missing_ok=True)


async def _set_root_password(password_id: int, password_hash: str, backend: Backend, audit: AuditLog) -> None:
    """Make one attempt to set root's password hash to `password_hash`. Raise `ApiError` if the attempt fails.

    `password_id` identifies the password that is to be replaced. If root has a different password by now, nothing
    changes.
    """
    await backend.wait_for_read_index()
    root = backend.store.auth.users.get(ROOT)
    if root is None:
        logger.warning("no root password to reset: there is no root user, and authentication is disabled")
        return
    if root.password_id == password_id:
        command = AuthCommand(reset_root_password=password_hash)
        # Use the old password's id as the principal, as if root had logged in with that password. If someone changes
        # the password before this entry is applied, that principal is no longer valid. The entry is then rejected,
        # provided that authentication is enabled.
        await backend.write(Entry(auth=command, principal=password_id))
    elif root.password_hash != password_hash:  # if the hashes are equal, an earlier attempt has succeeded after all
        remedy = "if the password is still lost, run kv-admin reset-root-password again, and restart this node"
        logger.warning("dropped a reset of the root password, which has changed meanwhile", extra={"remedy": remedy})
        return
    audit.record(event="admin", method="ResetRootPassword", outcome="ok")
    logger.warning("reset the root password")
