"""The access control workload: an operator who switches authentication on, and keeps changing who may do what.

Every replica authorizes a write when it applies the write. The checkers already compare the results and state hashes of
all replicas. With this workload, that comparison also shows that restarts and snapshots do not change which writes are
permitted. `Simulation` runs `manage_access` if `SimulationConfig.uses_auth` is set.
"""

from collections.abc import Iterator
from random import Random
from typing import Final

from kvproto.command_pb2 import AuthCommand
from kvproto.etcd.rpc_pb2 import AuthStatusResponse

from kvsim.events import LOCK_NAME, Attempt
from kvsim.linearizability.model import prefix_end
from kvsim.workloads.clients import KEY_PREFIX, Client, Script, Sleep
from kvstore.state.auth.access_control import ROOT
from kvstore.state.results import Rejection

USERS: Final = ("alice", "bob")
"""The users that the clients of the other workloads log in as. Each user has a role of the same name."""

_PREFIXES: Final = (KEY_PREFIX, LOCK_NAME, b"ttl/")  # these cover all keys that the other workloads write
_GRANT_CHANCE: Final = 0.7  # grants are likelier than revocations, so that most writes still succeed


def manage_access(client: Client, *, timeout_s: float) -> Script:
    """Create the users and enable authentication, then grant and revoke permissions at random."""
    for command in _setup():
        reply = None
        # Retry until the store answers. A rejection, such as "the user already exists", counts as an answer too. It can
        # mean that an earlier attempt was applied, and only its reply was lost.
        while not isinstance(reply, AuthStatusResponse | Rejection):
            if client.stopping:
                return
            if reply is not None:
                yield Sleep(timeout_s / 4)
            reply = yield Attempt(client.any_node(), command, timeout_s)
    while not client.stopping:
        yield Attempt(client.any_node(), _random_change(client.rng), timeout_s)
        yield Sleep(client.rng.expovariate(2 / timeout_s))


def _setup() -> Iterator[AuthCommand]:
    """Yield the commands that create the users, grant them all of `_PREFIXES` and enable authentication."""
    yield AuthCommand(user_add={"name": ROOT})
    yield AuthCommand(user_grant_role={"user": ROOT, "role": ROOT})
    for name in USERS:
        yield AuthCommand(user_add={"name": name})
        yield AuthCommand(role_add={"name": name})
        yield AuthCommand(user_grant_role={"user": name, "role": name})
        yield from (_grant(name, prefix) for prefix in _PREFIXES)
    yield AuthCommand(enable={})


def _grant(role: str, prefix: bytes) -> AuthCommand:
    permission = {"permType": "READWRITE", "key": prefix, "range_end": prefix_end(prefix)}
    return AuthCommand(role_grant_permission={"name": role, "perm": permission})


def _random_change(rng: Random) -> AuthCommand:
    """Return a command that grants or revokes a permission, or occasionally switches authentication on or off."""
    role = rng.choice(USERS)
    prefix = rng.choice(_PREFIXES)
    if rng.random() < 0.2:
        return AuthCommand(disable={}) if rng.random() < 0.1 else AuthCommand(enable={})
    if rng.random() < _GRANT_CHANCE:
        return _grant(role, prefix)
    return AuthCommand(role_revoke_permission={"role": role, "key": prefix, "range_end": prefix_end(prefix)})
