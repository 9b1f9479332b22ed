"""Passwords, tokens and the audit log.

`secured_node` starts a node with authentication enabled and every user logged in. alice may use the keys under a/ and
bob those under b/. The user "" is anonymous. `node.outcome(user, method)` makes a call and returns "ok" or the error
message. The method "Stream" is the streaming RPC over which kvclient, this project's client, sends batches of requests.
"""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, WatchRequest
from kvproto.session_pb2 import ClientBatch

from kvstore.api import TooManyRequests
from kvstore.api.auth import audit, passwords, recovery, tokens
from kvstore.api.errors import TooManyLogins
from kvstore.paxos.types import CLUSTER_VERSION_WITH_AUTH
from tests.api.auth.helpers import outcome_of, read_audit_log, secured_node
from tests.state.accounts import DENIED, INVALID_TOKEN, auth_entry

LOGIN_FAILED = "etcdserver: authentication failed, invalid user ID or password"


async def test_login_is_audited_and_leaves_no_secret_behind(tmp_path):
    async with secured_node(tmp_path / "audit") as node:
        await node.call("root", "UserChangePassword", name="alice", password="hunter2")
        token = node.tokens["alice"] = (await node.call("", "Authenticate", name="alice", password="hunter2")).token
        for name, password in (("alice", "hunter3"), ("hunter2", "alice"), ("bob", "")):
            assert await node.outcome("", "Authenticate", name=name, password=password) == LOGIN_FAILED
        await node.call("alice", "Put", key=b"a/1")
        assert await node.outcome("alice", "Put", key=b"b/\n", value=b"private") == DENIED
        await node.call("alice", "Watch", create_request={"key": b"b/1"})
        await node.call("root", "MemberAdd", peerURLs=["http://host:1"])
        await node.call("root", "Snapshot")
    records = read_audit_log(tmp_path / "audit")
    assert [(r["event"], r["method"], r["user"], r.get("request")) for r in records] == [
        ("admin", "UserChangePassword", "root", {"name": "alice"}),
        ("login", "Authenticate", "alice", None),
        # An unknown user name is left out, since it may be a password.
        *(("login_failed", "Authenticate", user, None) for user in ("alice", "", "bob")),
        ("denied", "Put", "alice", {"key": "b/\n"}),
        ("denied", "Watch", "alice", None),
        ("admin", "MemberAdd", "root", {"peerURLs": ["http://host:1"]}),
        ("admin", "Snapshot", "root", None),
    ]
    assert all(record["address"].startswith("127.0.0.1:") for record in records)
    database_bytes = node._connection.serialize()
    for secret in ("hunter", token[:32]):  # the prefix of hunter2 and hunter3, and the secret part of the token
        assert secret not in f"{records}{node.proposed}{database_bytes}"


async def test_login_fails_if_the_password_changes_while_it_is_verified(monkeypatch):
    async with secured_node() as node:

        async def verify_while_changed(*_) -> bool:
            node.apply(auth_entry(user_change_password={"name": "alice"}))
            return True

        monkeypatch.setattr(passwords.PasswordChecker, "verify", verify_while_changed)
        assert await node.outcome("", "Authenticate", name="alice") == LOGIN_FAILED


async def test_token_works_on_a_node_that_has_not_applied_the_login():
    async with secured_node() as issuer, secured_node() as lagging:
        await issuer.log_in("alice")
        # The login is the last entry that `issuer` proposed. `lagging` applies it only when it has to catch up.
        lagging.tokens, lagging.unapplied_entries = issuer.tokens, issuer.proposed[-1:]
        lagging.has_leader = False  # it must wait for the election instead of rejecting the token
        assert await lagging.outcome("alice", "Status") == "ok"


async def test_token_expires_only_when_unused(monkeypatch):
    async with secured_node() as node:
        session, now_s = node.stream("bob", "Stream"), time.time()
        await session.write(ClientBatch(open={}))  # the first message opens the session
        await session.read()
        monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: now_s))
        for _ in range(6):
            now_s += tokens.TOKEN_TTL_S - 1
            assert await node.outcome("alice", "Status") == "ok"
        await session.write(ClientBatch(gets={"read_ids": [1], "keys": [b"b/1"]}))
        assert await outcome_of(session.read()) == INVALID_TOKEN
        now_s += 2 * tokens.TOKEN_TTL_S
        assert await node.outcome("alice", "Status") == INVALID_TOKEN


async def test_open_stream_cannot_add_watches_or_renew_leases_with_an_expired_token(monkeypatch):
    async with secured_node() as node:
        requests = {"Watch": WatchRequest(create_request={"key": b"a/1"}), "LeaseKeepAlive": LeaseKeepAliveRequest()}
        streams = {name: node.stream("alice", name) for name in requests}
        for expected in ("ok", INVALID_TOKEN):
            for name, stream in streams.items():
                await stream.write(requests[name])
                assert await outcome_of(stream.read()) == expected
            monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: time.time() + 2 * tokens.TOKEN_TTL_S))


async def test_auth_waits_for_the_cluster_version():
    async with secured_node() as node:
        node.members = replace(node.members, version=CLUSTER_VERSION_WITH_AUTH - 1)
        assert "upgrade" in await node.outcome("root", "RoleAdd", name="new")


async def test_flood_of_guesses_is_bounded_and_lets_others_log_in():
    checker, stored = passwords.PasswordChecker(), passwords.hash_password("right")

    async def log_in(password: str, address: str, user: str = "root") -> bool:
        async with checker.wait_in_queue(address, user):
            return await checker.verify(stored, password)

    guesses = [asyncio.create_task(log_in("wrong", "attacker:1")) for _ in range(100)]
    await asyncio.sleep(0)
    waiting = [guess for guess in guesses if not guess.done()]
    assert len(waiting) == passwords.WAITING_PER_CONNECTION_MAX
    assert isinstance(guesses[-1].exception(), TooManyRequests)
    assert await log_in("right", "attacker:2")
    waiting += [asyncio.create_task(log_in("wrong", f"attacker:{port}")) for port in range(3, 100)]
    await asyncio.sleep(0)
    assert await log_in("right", "other:1")
    assert await log_in("right", "attacker:100", "app")
    assert sum(guess.done() for guess in waiting) <= 6  # each of the three logins waited for two guesses at most
    for guess in waiting:
        guess.cancel()
    await asyncio.gather(*guesses, *waiting, return_exceptions=True)


async def test_connection_that_floods_is_paused(monkeypatch):
    monkeypatch.setattr(passwords, "WAITING_PER_CONNECTION_MAX", 0)
    async with secured_node() as node:
        for pause_s in (0.01, 3600):  # the second call shows that the server reads again after the first pause
            monkeypatch.setattr(TooManyLogins, "THROTTLE_S", pause_s)
            assert await node.outcome("", "Authenticate") == TooManyRequests().message
        paused = asyncio.create_task(node.outcome("alice", "Status"))
        for _ in range(10):  # each HTTP request uses a new connection, which is not paused
            assert (await node.http("alice", "POST", "/v3/maintenance/status"))[0] == 200
        assert not paused.done()
        paused.cancel()


def test_flood_of_denials_does_not_suppress_admin_events(tmp_path, monkeypatch):
    log, limit, now_s = audit.AuditLog(tmp_path / "audit"), audit.EVENTS_PER_MINUTE_MAX["denied"], 0
    monkeypatch.setattr(audit, "time", SimpleNamespace(monotonic=lambda: now_s))
    for event in ["denied"] * (limit + 5) + ["admin"]:
        log.record(event)
    now_s = 60
    log.record("denied")
    log.close()
    rest = read_audit_log(tmp_path / "audit")[limit:]
    assert [(record["event"], record.get("suppressed")) for record in rest] == [("admin", None), ("denied", 5)]


def test_unwritable_audit_log_is_reported(tmp_path, caplog):
    audit.AuditLog(tmp_path / "missing" / "audit").record("admin")
    assert "cannot write the audit log" in caplog.text


def test_root_password_reset_does_not_follow_a_symlink(tmp_path):
    victim = tmp_path / "victim"
    victim.write_text("intact")
    (tmp_path / "reset-root-password.tmp").symlink_to(victim)
    recovery.schedule_root_password_reset(tmp_path, "new")
    assert victim.read_text() == "intact"
    assert (tmp_path / "reset-root-password").read_text().startswith("$argon2")
