"""Coordination recipes built from keys, leases and watches: locks, elections, groups, mirrors and updates."""

from typing import TYPE_CHECKING

from kvclient._submodules import import_on_first_use

if TYPE_CHECKING:
    from kvclient.recipes import group as group
    from kvclient.recipes import live as live
    from kvclient.recipes import lock_list as lock_list
    from kvclient.recipes import locks as locks
    from kvclient.recipes import mirror as mirror
    from kvclient.recipes import semaphore as semaphore
else:
    __getattr__ = import_on_first_use(__name__)
