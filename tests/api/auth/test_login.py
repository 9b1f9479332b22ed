"""Passwords, tokens and the audit log.

`secured_node` starts a node with authentication enabled and every user logged in. alice may use the keys under a/ and
bob those under b/. The user "" is anonymous. `node.outcome(user, method)` makes a call and returns "ok" or the error
message. The method "Stream" is the streaming RPC over which kvclient, this project's client, sends batches of requests.
"""

import asyncio
import threading
import time
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, WatchRequest
from kvproto.log_pb2 import LogReadRequest
from kvproto.session_pb2 import ClientBatch

from kvstore.api.auth import audit, passwords, root_reset, tokens
from kvstore.callers import Account, Scheduler
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.api.auth.helpers import outcome_of, read_audit_log, secured_node
from tests.api.fake_replica import FakeReplica
from tests.state.accounts import DENIED, INVALID_TOKEN, auth_entry
from tests.waiting import WAIT_S, block_until

LOGIN_FAILED = "etcdserver: authentication failed, invalid user ID or password"


@pytest.mark.slow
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


@pytest.mark.slow
async def test_pause_after_a_wrong_password_does_not_let_the_virtual_clock_jump(monkeypatch):
    """On a slow machine, the clock would otherwise reach the deadline of the login."""
    monkeypatch.setattr(passwords.time, "thread_time", iter([0, 0.5]).__next__)
    monkeypatch.setattr(passwords, "hash_password", lambda _password: "")
    async with asyncio.timeout(5):
        assert not await passwords.PasswordChecker().verify(None, "wrong")


async def test_login_fails_if_the_password_changes_while_it_is_verified(monkeypatch):
    async with secured_node() as node:

        async def verify_while_changed(*_) -> bool:
            node.apply(auth_entry(user_change_password={"name": "alice"}))
            return True

        monkeypatch.setattr(passwords.PasswordChecker, "verify", verify_while_changed)
        assert await node.outcome("", "Authenticate", name="alice") == LOGIN_FAILED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("new", "given", "outcome"), [("new", "old", LOGIN_FAILED), ("new", "new", "ok"), ("old", "old", "ok")]
)
async def test_login_at_a_node_that_has_not_applied_a_password_change(monkeypatch, new, given, outcome):
    def change_to(password: str):
        return auth_entry(user_change_password={"name": "alice", "hashedPassword": passwords.hash_password(password)})

    async with secured_node() as node:
        node.apply(change_to("old"))
        node.unapplied_entries, write_all = [change_to(new)], node.write_all

        async def write_after_unapplied(entries):
            await node.wait_for_read_index()
            return await write_all(entries)

        monkeypatch.setattr(node, "write_all", write_after_unapplied)
        assert await node.outcome("", "Authenticate", name="alice", password=given) == outcome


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


async def test_flood_of_guesses_lets_others_log_in():
    checker, stored, scheduler = passwords.PasswordChecker(), passwords.hash_password("right"), Scheduler()

    def connect(host: str) -> Account:
        return scheduler.open(scheduler.pool("test"), host)

    async def log_in(password: str, account: Account, user: str = "root") -> bool:
        async with checker.wait_in_queue(account, user):
            return await checker.verify(stored, password)

    exactly_once = [connect("attacker") for _ in range(20)]
    waiting = [asyncio.create_task(log_in("wrong", account)) for account in exactly_once * 2]
    await asyncio.sleep(0)
    assert await log_in("right", connect("attacker"))
    waiting += [asyncio.create_task(log_in("wrong", connect("attacker"))) for _ in range(100)]
    await asyncio.sleep(0)
    assert await log_in("right", connect("other"))
    assert await log_in("right", connect("attacker"), "app")
    assert sum(guess.done() for guess in waiting) <= 6  # each of the three logins waited for two guesses at most
    for guess in waiting:
        guess.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


@pytest.mark.slow
async def test_crowd_with_one_password_needs_the_thread_once_and_overtakes_no_guess(monkeypatch):
    checked = []
    verify = passwords.PasswordChecker.verify

    async def record(checker, password_hash, password):
        is_correct = await verify(checker, password_hash, password)
        checked.append(password)
        return is_correct

    async def log_in(password: str) -> tuple[str, list[str]]:
        return await node.outcome("", "Authenticate", name="alice", password=password), checked.copy()

    monkeypatch.setattr(passwords.PasswordChecker, "verify", record)
    async with secured_node() as node:
        await node.call("root", "UserChangePassword", name="alice", password="right")
        assert await asyncio.gather(*map(log_in, ["right"] * 20)) == [("ok", ["right"])] * 20

        guess, login = await asyncio.gather(log_in("wrong"), log_in("right"))
        assert guess[0] == LOGIN_FAILED
        assert login == ("ok", ["right", "wrong"])

        await node.call("root", "UserChangePassword", name="alice", password="new")
        assert (await log_in("right"))[0] == LOGIN_FAILED


@pytest.mark.real_clock
@pytest.mark.parametrize("cancellations", [0, 1, 2])
async def test_cancelled_guess_takes_its_whole_turn_and_counts_as_a_failure(monkeypatch, cancellations):
    checker = passwords.PasswordChecker()
    scheduler = Scheduler()
    guesser, neighbor = (scheduler.open(scheduler.pool("test"), "host") for _ in range(2))
    may_finish = threading.Event()
    answered = []

    async def guess() -> None:
        async with checker.wait_in_queue(guesser, "root"):
            await checker.verify(None, "wrong")

    async def log_in_with_remembered_password(account: Account) -> None:
        async with checker.wait_in_queue(account, "root", needs_thread=lambda: False):
            answered.append(account)

    monkeypatch.setattr(passwords, "hash_password", lambda _password: may_finish.wait(WAIT_S))
    async with asyncio.TaskGroup() as tasks:
        guessing = tasks.create_task(guess())
        for _ in range(cancellations):
            await asyncio.sleep(0)
            guessing.cancel()
        for account in (guesser, neighbor):
            tasks.create_task(log_in_with_remembered_password(account))
        for _ in range(10):
            await asyncio.sleep(0)
        answered_early = answered.copy()
        may_finish.set()
    assert not answered_early
    assert answered == [neighbor, guesser]


@pytest.mark.parametrize(("event", "user"), [("denied", ""), ("denied", "mallory"), ("login_failed", "alice")])
def test_flood_writes_little_and_suppresses_no_other_records(tmp_path, monkeypatch, event, user):
    log, now_s = audit.AuditLog(tmp_path / "audit"), 0
    monkeypatch.setattr(audit, "time", SimpleNamespace(monotonic=lambda: now_s))
    request = rpc.MemberAddRequest(peerURLs=["\U0001f600" * 256] * 4)
    for now_s in range(3600):  # noqa: B007 - the clock reads it
        log.record(event, request, user=user)
    log.record("admin")
    log.record("denied", user="alice")
    now_s += 3600
    log.record(event, user=user)
    log.close()

    assert (tmp_path / "audit").stat().st_size < 300_000
    assert (tmp_path / "audit").stat().st_mode & 0o077 == 0
    *flood, admin, denied, last = read_audit_log(tmp_path / "audit")
    assert (admin["event"], denied["user"], "suppressed" in denied) == ("admin", "alice", False)
    assert len(flood) + sum(record.get("suppressed", 0) for record in (*flood, last)) == 3600


def test_unwritable_audit_log_is_reported(tmp_path, caplog):
    with closing(audit.AuditLog(tmp_path / "missing" / "audit")) as log:
        log.record("admin")
    assert "cannot write the audit log" in caplog.text


def test_root_password_reset_does_not_follow_a_symlink(tmp_path):
    victim = tmp_path / "victim"
    victim.write_text("intact")
    (tmp_path / "reset-root-password.tmp").symlink_to(victim)
    Store(open_state(tmp_path / "state.db")).close()
    root_reset.schedule_root_password_reset(tmp_path, "new")
    assert victim.read_text() == "intact"
    assert "$argon2" in (tmp_path / "reset-root-password").read_text()


async def test_polls_are_audited_once_per_connection_and_user(tmp_path):
    async with secured_node(tmp_path / "audit") as node:
        node.apply(auth_entry(user_grant_role={"user": "bob", "role": "root"}))
        scheduler = Scheduler()
        for account in (scheduler.open(scheduler.pool("test"), "host") for _ in range(2)):
            for user in ("root", "root", "root", "bob", "bob"):
                context = replace(node.context(user), account=account)
                await node.methods["LogRead"].handler(LogReadRequest(), context)
        for _ in range(2):
            assert await node.outcome("alice", "LogRead") == DENIED
    assert [record["user"] for record in read_audit_log(tmp_path / "audit")] == ["root", "bob"] * 2 + ["alice"] * 2


def test_audit_log_rotates(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "_FILE_BYTES_MAX", 100)  # one record
    with closing(audit.AuditLog(tmp_path / "audit")) as log:
        for number in range(7):
            log.record("admin", method=str(number))
    assert [read_audit_log(path)[0]["method"] for path in sorted(tmp_path.iterdir())] == list("65432")


def rename_and_create(path):
    path.rename(path.with_name("old"))
    path.touch()


ROTATIONS = {
    "create": rename_and_create,
    "nocreate": lambda path: path.rename(path.with_name("old")),
    "rotate 0": lambda path: path.unlink(),
    "copytruncate": lambda path: path.write_bytes(b""),
}


@pytest.mark.parametrize("logrotate_directive", ROTATIONS)
def test_audit_log_follows_a_rotation_by_another_program(tmp_path, logrotate_directive):
    path = tmp_path / "audit"
    with closing(audit.AuditLog(path)) as log:
        for method in ("first", "second", "third"):
            log.record("admin", method=method)
            block_until(lambda: path.exists() and path.read_text().endswith("\n"))
            assert [record["method"] for record in read_audit_log(path)] == [method]
            ROTATIONS[logrotate_directive](path)


def test_audit_log_keeps_the_renamed_file_until_the_new_one_can_be_opened(tmp_path, caplog):
    def write(method, destination):
        log.record("admin", method=method)
        block_until(lambda: destination.is_file() and method in destination.read_text())

    path, old = tmp_path / "audit", tmp_path / "old"
    with closing(audit.AuditLog(path)) as log:
        write("first", path)
        path.rename(old)
        path.mkdir()  # unlike another user's file, this stops root too
        write("second", old)
        write("third", old)
        path.rmdir()
        write("fourth", path)
    assert len(caplog.records) == 1


async def test_login_says_that_authentication_is_off():
    async with secured_node() as node:
        node.apply(auth_entry(disable={}))
        assert await node.outcome("", "Authenticate", name="alice") == "etcdserver: authentication is not enabled"


async def test_unusable_passwords_are_refused_before_the_log():
    async with secured_node() as node:
        node.proposed.clear()
        assert "hashedPassword is not supported" in await node.outcome("root", "UserAdd", name="a", hashedPassword="x")
        assert (
            await node.outcome("root", "UserAdd", name="a", password="x" * 100_000)
            == "etcdserver: request is too large"
        )
        assert not node.proposed


async def test_reset_without_a_root_user_changes_nothing(tmp_path, caplog):
    Store(open_state(tmp_path / "state.db")).close()
    root_reset.schedule_root_password_reset(tmp_path, "new")
    await root_reset.apply_root_password_reset(tmp_path, node := FakeReplica(), audit.AuditLog(None))
    assert "no root password to reset" in caplog.text
    assert (node.proposed, list(tmp_path.glob("reset*"))) == ([], [])
