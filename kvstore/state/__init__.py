"""The state machine: etcd's data model in SQLite, deterministic, driven by decided slots.

``Store`` is the one object; ``schema.open_state`` opens its file, ``validate`` holds the checks that need no state, and
``errors`` everything it refuses.
"""

from kvstore.state.history import Change
from kvstore.state.leases import Lease
from kvstore.state.results import (
    LeasesExpired,
    MemberPublished,
    PutBatchResult,
    Rejection,
    Response,
    Result,
    SessionOpened,
    SessionsExpired,
)
from kvstore.state.schema import open_state
from kvstore.state.store import Store
from kvstore.state.txn import txn_is_readonly
from kvstore.state.validation import Limits

__all__ = [
    "Change",
    "Lease",
    "LeasesExpired",
    "Limits",
    "MemberPublished",
    "PutBatchResult",
    "Rejection",
    "Response",
    "Result",
    "SessionOpened",
    "SessionsExpired",
    "Store",
    "open_state",
    "txn_is_readonly",
]
