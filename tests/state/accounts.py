"""Users and roles for tests of access control."""

from kvproto.command_pb2 import AuthCommand, Entry

from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL


def auth_entry(**change) -> Entry:
    """Return an auth command that needs no permission, as if a node itself had sent it."""
    return Entry(auth=AuthCommand(**change), principal=INTERNAL_PRINCIPAL)


def permit(role: str, kind: str, key: bytes, range_end: bytes = b"") -> Entry:
    return auth_entry(
        role_grant_permission={"name": role, "perm": {"permType": kind, "key": key, "range_end": range_end}}
    )


def enable_auth() -> list[Entry]:
    """Return the commands that enable authentication with four users, each in a role of the same name.

    alice may use the keys under a/, read those under r/ and write those under w/. bob may use b/.
    The user "nobody" has no permissions.
    """
    entries = []
    for name in ("root", "alice", "bob", "nobody"):
        entries += [auth_entry(user_add={"name": name}), auth_entry(role_add={"name": name})]
        entries.append(auth_entry(user_grant_role={"user": name, "role": name}))
    entries += [permit("alice", "READWRITE", b"a/", b"a0"), permit("bob", "READWRITE", b"b/", b"b0")]
    return [
        *entries,
        permit("alice", "READ", b"r/", b"r0"),
        permit("alice", "WRITE", b"w/", b"w0"),
        auth_entry(enable={}),
    ]


DENIED = "etcdserver: permission denied"
INVALID_TOKEN = "etcdserver: invalid auth token"
NO_USER = "etcdserver: user name is empty"

REVOCATIONS = {
    "permission": (auth_entry(role_revoke_permission={"role": "alice", "key": b"a/", "range_end": b"a0"}), DENIED),
    "role": (auth_entry(user_revoke_role={"name": "alice", "role": "alice"}), DENIED),
    "deleted-role": (auth_entry(role_delete={"role": "alice"}), DENIED),
    "password": (auth_entry(user_change_password={"name": "alice"}), INVALID_TOKEN),
    "deleted-user": (auth_entry(user_delete={"name": "alice"}), INVALID_TOKEN),
}
"""Each way to take alice's access to a/ away, and the error that she then gets."""
