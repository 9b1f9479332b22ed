"""Random requests by random users. There are few keys, so requests often touch the ends of a permitted range."""

from random import Random
from typing import NamedTuple

USERS = ("u", "v", "w")
ROLES = ("r", "s", "t")
KEYS = (b"\0", b"a", b"a\0", b"aa", b"b", b"c", b"d", b"\xff")
LEASES = (1, 2, 3)
LOCKS = (b"a", b"b", b"d")
PASSWORD = "secret"
_COMPARE_RESULTS = range(4)  # EQUAL, GREATER, LESS, NOT_EQUAL
_PERMISSION_TYPES = range(3)  # READ, WRITE, READWRITE


class Request(NamedTuple):
    """A call by a user ("" is anonymous) of a method, which is named without its service."""

    user: str
    method: str
    fields: dict


def setup_requests() -> list[Request]:
    """Return the requests that create all users and roles, enable authentication and log in."""
    logins = [{"name": name, "password": PASSWORD} for name in ("root", *USERS)]
    calls = [*(("UserAdd", login) for login in logins), *(("RoleAdd", {"name": role}) for role in ROLES)]
    for user, role in [("root", "root"), *zip(USERS, ROLES, strict=True)]:
        calls.append(("UserGrantRole", {"user": user, "role": role}))
    calls += [("AuthEnable", {}), *(("Authenticate", login) for login in logins)]
    return [Request("", *call) for call in calls]


class RandomRequests(Random):
    """Generates requests from a seed. Each value starts with its key in hexadecimal, between `<` and `>`."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        # Each role has only one range per start key. If two of its ranges started at the same key, granting one of
        # them again could leave its old permission in place in etcd.
        self._grants = [(role, self.key_range(key)) for role in ROLES for key in KEYS]

    def request(self) -> Request:
        # All weights in this class are relative frequencies. The user "forger" has a token that was never issued.
        kinds = {self._kv: 50, self._lease: 14, self._watch: 6, self._lock: 6, self._maintenance: 4, self._auth: 20}
        (kind,) = self.choices(list(kinds), list(kinds.values()))
        root_weight = 60 if kind == self._auth else 3
        (user,) = self.choices(["root", "", "forger", *USERS], [root_weight, 1, 1, 9, 9, 9])
        method, fields = kind()
        if "range_end" in fields and self.random() < 0.1:
            fields["range_end"] = self.choice(KEYS)  # The range may now be empty or reversed.
        return Request("" if method == "Authenticate" else user, method, fields)

    def key_range(self, key: bytes = b"") -> dict:
        key = key or self.choice(KEYS)
        ends = [b"", b"", b"\0", *[end for end in KEYS if end > key][:3]]
        return {"key": key, "range_end": self.choice(ends)}

    def _flags(self, chance: float, *names: str) -> dict:
        return {name: self.random() < chance for name in names}

    def _value(self, key: bytes) -> bytes:
        return f"<{key.hex()}>{self.randrange(3)}".encode()

    def _kv(self, depth: int = 2) -> tuple[str, dict]:
        match self.randrange(9 if depth else 7):  # 7 and 8 are transactions, nested up to `depth`
            case 0 | 1 | 2:
                flags = self._flags(0.1, "serializable", "keys_only", "count_only")
                return "Range", self.key_range() | flags | {"limit": self.choice([0, 0, 0, 1])}
            case 3 | 4 | 5:
                key = self.choice(KEYS)
                value = {"value": self._value(key)} if self.random() < 0.9 else {"ignore_value": True}
                lease = {"lease": self.choice(LEASES)} if self.random() < 0.3 else self._flags(0.1, "ignore_lease")
                return "Put", {"key": key} | value | lease | self._flags(0.3, "prev_kv")
            case 6:
                return "DeleteRange", self.key_range() | self._flags(0.4, "prev_kv")
        compare = self.key_range() | {"target": "VERSION", "result": self.choice(_COMPARE_RESULTS), "version": 0}
        branches = {
            name: [self._operation(depth - 1) for _ in range(self.randrange(3))] for name in ("success", "failure")
        }
        return "Txn", branches | {"compare": [compare] * self.randrange(2)}

    def _operation(self, depth: int) -> dict:
        method, fields = self._kv(depth)
        if method == "DeleteRange" and fields["range_end"] == b"\0":
            fields["range_end"] = b"\xff\xff"  # etcd's duplicate-key check misses puts in an open-ended range
        return {f"request_{method.replace('DeleteRange', 'delete_range').lower()}": fields}

    def _lease(self) -> tuple[str, dict]:
        lease = {"ID": self.choice(LEASES)}
        common = [("LeaseGrant", lease | {"TTL": 36000}), ("LeaseTimeToLive", lease | self._flags(0.7, "keys"))]
        return self.choice([*3 * common, ("LeaseRevoke", lease), ("LeaseKeepAlive", lease), ("LeaseLeases", {})])

    def _watch(self) -> tuple[str, dict]:
        keys = self.key_range() | ({"key": b""} if self.random() < 0.05 else {})
        return "Watch", {"create_request": keys | self._flags(0.5, "prev_kv")}

    def _lock(self) -> tuple[str, dict]:
        name = self.choice(LOCKS)
        lease = LEASES[LOCKS.index(name)]  # with one lease per lock, no call has to wait
        key = b"%b/%x" % (name, lease)
        leader = {"leader": {"name": name, "key": key, "lease": lease, "rev": 1}}
        calls = [(method, {"name": name, "lease": lease}) for method in ("Lock", "Campaign")]
        calls += [("Unlock", {"key": key}), ("Leader", {"name": name}), ("Proclaim", leader), ("Resign", leader)]
        return self.choice(calls)

    def _maintenance(self) -> tuple[str, dict]:
        # Members and revisions in these requests do not exist, so even a permitted call changes nothing.
        calls = [(method, {}) for method in ("Status", "Alarm", "Hash", "HashKV", "MemberList", "MoveLeader")]
        calls += [("Compact", {"revision": 1 << 40}), ("Alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"})]
        calls += [("MemberRemove", {"ID": 99}), ("MemberPromote", {"ID": 99})]
        calls += [("MemberUpdate", {"ID": 99, "peerURLs": ["http://127.0.0.1:1"]})]
        return self.choice([*3 * calls, ("Snapshot", {}), ("Defragment", {})])

    def _auth(self) -> tuple[str, dict]:
        user, (role, keys) = self.choice(USERS), self.choice(self._grants)
        login = {"name": user, "password": PASSWORD}
        weighted = [
            (25, "RoleGrantPermission", {"name": role, "perm": keys | {"permType": self.choice(_PERMISSION_TYPES)}}),
            (20, "RoleRevokePermission", {"role": role} | keys),
            (10, "UserGrantRole", {"user": user, "role": role}),
            (5, "UserRevokeRole", {"name": user, "role": role}),
            (0.3, "UserGrantRole", {"user": user, "role": "root"}),
            (4, "UserRevokeRole", {"name": user, "role": "root"}),
            (12, "Authenticate", login | self.choice([{}, {}, {}, {"name": "root"}, {"password": "wrong"}])),
            (5, "UserAdd", login),
            (4, "RoleAdd", {"name": role}),
            (0.5, "UserChangePassword", login),
            (0.4, "UserDelete", {"name": user}),
            (0.4, "RoleDelete", {"role": role}),
            (0.1, "AuthDisable", {}),
            (3, "AuthEnable", {}),
            (3, "UserGet", {"name": user}),
            (3, "RoleGet", {"role": role}),
            (3, self.choice(["UserList", "RoleList", "AuthStatus"]), {}),
        ]
        return self.choices(weighted, [weight for weight, *_ in weighted])[0][1:]
