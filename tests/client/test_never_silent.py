"""The invariant "Never silent", for every long-running object and command under every fault.

Each program runs until it sees what `finish` does, after the fault has been undone. During the fault, it must name the
reason in a few lines, and it may exit. If it stays, it must recover, and say so.
"""

import asyncio
import logging
import os
import re
import subprocess
import sys
import threading
from collections import defaultdict
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial
from pathlib import Path

import pytest
from argon2 import PasswordHasher
from kvclient import AsyncClient, KvError, LeaseLost
from kvclient._connection.retry import Failure
from kvclient._connection.stream import Stream
from kvclient.api.keep_alive import KeepAlive
from kvclient.errors import AuthenticationFailed
from kvclient.shared.background_log import background_log
from kvproto.status import Code

from kvstore.net.tls.authority import Authority
from tests.client.cli.runner import COMMAND
from tests.client.clients import client_factory
from tests.client.recipes import holders
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until, until

REASONS = {
    "password file": "authentication failed",
    "password": "authentication failed",
    "role": "permission denied",
    "certificate": "certificate.*expir",
    "cluster": "cannot connect",
}
RECOVERY = "again after|rejoined"
LINES_MAX = 6
TTL_S = 6


@pytest.fixture(autouse=True)
def _cheap_passwords(monkeypatch):
    monkeypatch.setattr("kvstore.api.auth.passwords._HASHER", PasswordHasher(time_cost=1, memory_cost=8, parallelism=1))


class World:
    """A secured node with the user `app`. Each method yields steps for the caller to run, with or without asyncio."""

    def __init__(self, cluster, root, directory: Path) -> None:
        self.cluster, self.root = cluster, root
        self.password_file = directory / "password"
        self.password_file.write_text("old\n")
        self.issue = partial(Authority(cluster.certs.path).issue_client, "app")
        self.pair = self.issue()

    def prepare(self):
        auth = self.root.auth
        yield partial(auth.add_user, "app", "old")
        yield partial(auth.grant_role, "app", "root")  # which the archiver needs
        self.lock = self.root.lock("taken", ttl=3600)
        yield self.lock.acquire

    def cause(self, fault: str):
        if fault.startswith("password"):
            yield partial(self.root.auth.change_password, "app", "new")
        elif fault == "role":
            yield partial(self.root.auth.revoke_role, "app", "root")
        elif fault == "certificate":
            self.issue(days=-1)
            yield partial(self.cluster.restart, 1)
        else:
            yield partial(self.cluster.kill, 1)

    def undo(self, fault: str):
        if fault == "password file":
            self.password_file.write_text("new\n")
        elif fault == "password":
            yield partial(self.root.auth.change_password, "app", "old")
        elif fault == "role":
            yield partial(self.root.auth.grant_role, "app", "root")
        elif fault == "certificate":
            self.issue()
        else:
            yield partial(self.cluster.restart, 1)

    def finish(self):
        yield partial(self.root.put, "config/k", "finished")
        yield partial(self.root.group("group", ttl=3600).join, "finished", member_id="finished")
        yield partial(self.root.election("election", ttl=3600).campaign, "finished")
        yield self.lock.release


# Objects


async def watch(client):
    await anext(client.watch("config/k"))


async def mirror(client):
    async with client.mirror("config/") as config:
        while "k" not in config or config.error:  # noqa: ASYNC110
            await asyncio.sleep(1)


async def observe(client):
    async for leader in client.election("election").observe():
        if leader:
            return


async def watch_group(client):
    async for members in client.group("group").watch():
        if members:
            return


async def be_member(client):
    async with client.group("members", TTL_S).join() as member:
        for is_held in (True, False):
            while member.is_held == is_held:  # noqa: ASYNC110
                await asyncio.sleep(0.5)


async def hold(kind, client):
    """Hold as blocking code does, which nothing interrupts and which may never look at an exception."""
    holder = holders.create(client, kind, kind, TTL_S, is_blocking=False)
    await holder.acquire()
    if kind == "semaphore":
        holder = holder._held.find()
    await client.put(f"leased/{kind}", "", lease=holder.lease_id)
    await holder.wait_until_lost()


OBJECTS = {
    "watch": watch,
    "mirror": mirror,
    "observer": observe,
    "group watch": watch_group,
    "barrier": lambda client: client.group("group").wait_for(1),
    "waiter": lambda client: client.lock("taken", TTL_S).acquire(),
    "patient waiter": lambda client: client.rwlock("taken", 3600).read().acquire(),
    "member": be_member,
    **{kind: partial(hold, kind) for kind in holders.KINDS if kind != "member"},
}


@pytest.fixture
def said():
    """Collect the client's warnings by the value of `said.program` in the task that caused them."""

    class Collector(logging.Handler):
        program = ContextVar("program", default="root")

        def emit(self, record):
            self.lines[self.program.get()].append(record.getMessage())

    collector = Collector(logging.WARNING)
    collector.lines = defaultdict(list)
    logging.getLogger("kvclient").addHandler(collector)
    yield collector
    logging.getLogger("kvclient").removeHandler(collector)


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1, secure=True)
@pytest.mark.parametrize("fault", REASONS)
async def test_every_object_says_what_is_wrong_and_recovers_or_ends(virtual_cluster, tmp_path, said, fault):
    async def run_steps(steps):
        for step in steps:
            await step()

    async def run(name):
        said.program.set(name)
        password = {"password": "old"} if fault == "password" else {}
        url = f"https://app@{virtual_cluster.endpoint(1)}?password_file={world.password_file}"
        files = {"ca_cert": virtual_cluster.certs.ca.cert, "cert": world.pair.cert, "key": world.pair.key}
        async with AsyncClient.from_url(url, **files, **password) as client:
            await client.get("k", timeout=WAIT_S)
            try:
                await OBJECTS[name](client)
            except KvError as error:
                said.lines[name].append(str(error))
                return False
        return True

    world = World(virtual_cluster, virtual_cluster.client(), tmp_path)
    await run_steps(world.prepare())
    tasks = {name: asyncio.create_task(run(name)) for name in OBJECTS}
    await asyncio.sleep(8)
    assert not said.lines
    assert not any(task.done() for task in tasks.values())

    await run_steps(world.cause(fault))
    await asyncio.sleep(30)
    assert [name for name in tasks if not re.search(REASONS[fault], "\n".join(said.lines[name]))] == []
    staying = [name for name, task in tasks.items() if not task.done()]
    if fault in ("password file", "certificate", "cluster"):
        assert {"watch", "mirror", "observer", "group watch", "member", "patient waiter"} <= set(staying)

    await run_steps(world.undo(fault))
    await asyncio.sleep(10)
    await run_steps(world.finish())
    await asyncio.wait(tasks.values(), timeout=WAIT_S)
    assert [name for name in staying if not (tasks[name].done() and tasks[name].result())] == []
    assert [name for name in staying if not re.search(RECOVERY, said.lines[name][-1])] == []
    assert {name: lines for name, lines in said.lines.items() if len(lines) > LINES_MAX} == {}


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1, secure=True)
async def test_objects_end_if_the_password_file_is_never_updated(virtual_cluster, tmp_path):
    """A supervisor that copies the file, as systemd's `LoadCredential=` does, makes a new copy only at a restart."""

    async def run(name):
        url = f"https://app@{virtual_cluster.endpoint(1)}?password_file={world.password_file}"
        files = {"ca_cert": virtual_cluster.certs.ca.cert, "cert": world.pair.cert, "key": world.pair.key}
        async with AsyncClient.from_url(url, **files) as client:
            await client.get("k", timeout=WAIT_S)
            with pytest.raises(AuthenticationFailed, match=str(world.password_file)):
                await OBJECTS[name](client)

    world = World(virtual_cluster, virtual_cluster.client(), tmp_path)
    for step in world.prepare():
        await step()
    names = ("watch", "observer", "group watch", "barrier", "patient waiter")
    tasks = {name: asyncio.create_task(run(name)) for name in names}
    await asyncio.sleep(8)

    await world.root.auth.change_password("app", "new")
    await asyncio.sleep(50)
    assert [name for name in names if tasks[name].done()] == []
    await asyncio.sleep(25)
    assert [name for name in names if not tasks[name].done()] == []
    await asyncio.gather(*tasks.values())


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
@pytest.mark.parametrize("recovers", [False, True], ids=["still denied", "renewed in between"])
async def test_lost_lease_names_the_refusal_although_the_last_renewal_timed_out(
    virtual_cluster, tmp_path, monkeypatch, recovers
):
    """The last renewal has only what is left of the TTL, which can be too little for any answer."""

    async def time_out(_stream, _request, timeout_s):
        await asyncio.sleep(timeout_s)
        return Failure(Code.DEADLINE_EXCEEDED, "timed out", virtual_cluster.endpoint(1))

    async def record_outcome(keep_alive):
        try:
            ttl_s = await send_renewal(keep_alive)
        except KvError as error:
            outcomes.append(error.code)
            raise
        outcomes.append(Code.OK)
        return ttl_s

    async def hold_until_lost(client):
        async with client.lease(TTL_S) as lease:
            await client.put("leased", "", lease=lease.lease_id)
            await world.root.auth.revoke_role("app", "root")
            await until(lambda: Code.PERMISSION_DENIED in outcomes)
            if recovers:
                await world.root.auth.grant_role("app", "root")
                await until(lambda: outcomes[-1] is Code.OK)
            monkeypatch.setattr(Stream, "exchange", time_out)
            await asyncio.sleep(WAIT_S)

    outcomes = []
    send_renewal = KeepAlive._send_renewal
    monkeypatch.setattr(KeepAlive, "_send_renewal", record_outcome)
    world = World(virtual_cluster, virtual_cluster.client(), tmp_path)
    for step in world.prepare():
        await step()
    files = {"ca_cert": virtual_cluster.certs.ca.cert, "cert": world.pair.cert, "key": world.pair.key}
    async with AsyncClient.from_url(f"https://app@{virtual_cluster.endpoint(1)}", password="old", **files) as client:
        with pytest.raises(LeaseLost, match="timed out" if recovers else "permission denied"):
            await hold_until_lost(client)
    assert Code.PERMISSION_DENIED in outcomes


@pytest.mark.slow
async def test_failover_is_not_worth_a_warning(virtual_cluster, said):
    client = virtual_cluster.client(virtual_cluster.leader, *virtual_cluster.followers, timeout=5)
    async with client.watch("k") as events, client.mirror("k"), client.lock("door"), client.group("web").join():
        await virtual_cluster.terminate(virtual_cluster.leader)
        await asyncio.sleep(15)
        await client.put("k", "")
        await anext(events)
    assert not said.lines


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_outage_is_reported_once_for_a_whole_client(virtual_cluster, said):
    client = virtual_cluster.client(timeout=5)
    _running = [await start(f"{number}/") for number in range(10) for start in (client.watch, client.mirror)]
    for outages in (1, 2):
        await virtual_cluster.kill(1)
        await asyncio.sleep(30)
        await virtual_cluster.restart(1)
        await asyncio.sleep(10)
        assert len(said.lines["root"]) == 2 * outages


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("ending", ["revoked", "released", "closed"])
async def test_only_a_loss_is_reported_and_with_its_name(virtual_cluster, said, ending):
    client = virtual_cluster.client()
    for kind in ("lock", "reader", "leader"):
        holder = holders.create(client, kind, f"my-{kind}", TTL_S, is_blocking=False)
        await holder.acquire()
        if ending == "revoked":
            await client.revoke_lease(holder.lease_id)
            await holder.wait_until_lost()
            background_log.flush()
            assert f"my-{kind}" in said.lines["root"].pop()
        if ending != "closed":
            await holder.release()
    await client.close()
    assert not any(said.lines.values())


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_blocking_handler_does_not_stall_the_client(virtual_cluster, monkeypatch):
    def block(record):
        assert threading.get_ident() != loop_thread
        may_return.wait(WAIT_S)
        lines.append(record.getMessage())

    loop_thread, may_return, lines = threading.get_ident(), threading.Event(), []
    handler = logging.Handler()
    monkeypatch.setattr(handler, "emit", block)
    monkeypatch.setattr(logging.getLogger("kvclient"), "handlers", [handler])
    client = virtual_cluster.client()
    for name in ("first", "second"):
        lock = client.lock(name, TTL_S)
        await lock.acquire()
        await client.revoke_lease(lock.lease_id)
        await lock.wait_until_lost()
        await lock.release()
    assert not lines
    may_return.set()
    background_log.flush()
    assert [re.search("first|second", line)[0] for line in lines] == ["first", "second"]


SLOW_HANDLER = """
import logging, os, time
from kvclient.shared.background_log import background_log

class Slow(logging.Handler):
    def emit(self, record):
        time.sleep(0.2)
        os.write(1, f"{record.getMessage()} ".encode())
        if record.getMessage() == "b":
            raise SystemExit

logging.root.addHandler(Slow())
for text in ("a", "b", "c"):
    background_log.warn(logging.root, text)
if os.fork():
    os.wait()
    background_log.warn(logging.root, "d")
else:
    background_log.warn(logging.root, "child")
"""


@pytest.mark.slow
@pytest.mark.e2e
def test_last_warnings_are_logged_once_despite_a_fork_and_exits():
    words = subprocess.check_output([sys.executable, "-c", SLOW_HANDLER], text=True, timeout=WAIT_S).split()
    words.remove("child")
    assert words == ["a", "b", "c", "d"]


# Commands

KV_ADMIN = str(Path(sys.executable).with_name("kv-admin"))
# For each command: its arguments, and a part of its output at the end if it stays.
COMMANDS = {
    "watch": ("watch config/k --rev 1", "finished"),
    "coalesce": ("watch config/k --coalesce -- echo ran", "ran\nran"),
    "group list": ("group list group --watch", "finished"),
    "listen": ("elect --listen election", "finished"),
    "member": (f"group join members me --ttl {TTL_S}", ""),
    "holder": (f"lock held --ttl {TTL_S} -- sleep 600", ""),
    "leader": (f"elect led me --ttl {TTL_S}", ""),
    "waiter": (f"lock taken --ttl {TTL_S} --wait 600 -- echo finished", "finished"),
    "candidate": (f"elect taken me --ttl {TTL_S} -- echo finished", "finished"),
    "keep-alive": ("lease keep-alive {lease:x}", ""),
    "archiver": ("archive archive", ""),
}


class Program:
    """A running command, whose output goes to files."""

    def __init__(self, cleanup: ExitStack, directory: Path, command: list[str], variables: dict[str, str]) -> None:
        directory.mkdir()
        self.out, self.err = directory / "out", directory / "err"
        with self.out.open("w") as out, self.err.open("w") as err:
            self.process = subprocess.Popen(command, cwd=directory, env=os.environ | variables, stdout=out, stderr=err)
        cleanup.callback(self.process.wait, WAIT_S)
        cleanup.callback(self.process.terminate)

    def has_said(self, pattern: str) -> bool:
        return re.search(pattern, self.err.read_text()) is not None

    def has_ended(self) -> bool:
        return self.process.poll() is not None


def run_steps(steps) -> None:
    for step in steps:
        step()


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("fault", ["password file", "role", "certificate", "cluster"])
def test_every_command_says_what_is_wrong_and_recovers_or_exits(tmp_path, fault):
    def wait_for_all(condition):
        try:
            block_until(lambda: all(map(condition, programs)))
        except AssertionError:
            pytest.fail(str({name: programs[name].err.read_text() for name in programs if not condition(name)}))

    def contenders():
        return {kv.lease for kv in root.scan("taken/")}

    def has_started(name):
        program = programs[name]
        if name in ("waiter", "candidate"):
            return len(contenders()) == queued + 2
        if name == "archiver":
            return program.has_said("saved a base")
        if name == "holder":
            return root.lock("held").locked()
        if name == "keep-alive":
            return True  # it must say what is wrong even if the fault precedes its first renewal
        return program.out.read_text()

    def has_recovered(name):
        return programs[name].has_ended() or programs[name].has_said(RECOVERY)

    with InProcessCluster(nodes=1, secure=True) as cluster, client_factory("sync") as connect, ExitStack() as cleanup:
        root = connect(cluster.endpoints, **cluster.client_options)
        world = World(cluster, root, tmp_path)
        run_steps(world.prepare())
        root.put("config/k", "started")
        root.group("group", ttl=3600).join("started")
        lease, queued = 0, len(contenders())
        variables = {
            "KV_ENDPOINTS": cluster.endpoints[0],
            "KV_CACERT": str(cluster.certs.ca.cert),
            "KV_CERT": str(world.pair.cert),
            "KV_KEY": str(world.pair.key),
            "KV_USER": "app",
            "KV_PASSWORD_FILE": str(world.password_file),
        }
        programs = {}
        for name, (arguments, _) in COMMANDS.items():  # one at a time, so that no login times out on a busy machine
            if name == "keep-alive":
                lease = root.grant_lease(3 * TTL_S).lease_id
                root.put("leased", "", lease=lease)
            command = [*([KV_ADMIN] if name == "archiver" else COMMAND), *arguments.format(lease=lease).split()]
            programs[name] = Program(cleanup, tmp_path / name, command, variables)
            if name not in ("waiter", "candidate"):
                block_until(partial(has_started, name))
        wait_for_all(has_started)

        run_steps(world.cause(fault))
        wait_for_all(lambda name: programs[name].has_said(REASONS[fault]))
        block_until(lambda: programs["holder"].has_ended() and programs["leader"].has_ended())
        block_until(lambda: programs["member"].has_said("rejoining"))
        assert programs["holder"].has_said("the lock held is lost")
        assert re.search(REASONS[fault], programs["holder"].err.read_text().splitlines()[-1])

        run_steps(world.undo(fault))
        wait_for_all(has_recovered)
        run_steps(world.finish())
        may_exit = set(COMMANDS) - {"member"} if fault == "role" else {"holder", "leader", "keep-alive"}
        for name, program in programs.items():
            if name in may_exit and program.has_ended():
                assert program.process.returncode != 0, name
            else:
                block_until(lambda: COMMANDS[name][1] in program.out.read_text())  # noqa: B023
                assert not program.process.poll(), name
            warnings = [line for line in program.err.read_text().splitlines() if " INFO " not in line]
            assert len(warnings) <= LINES_MAX, name


@pytest.mark.long
@pytest.mark.e2e
def test_lock_that_starts_in_an_outage_keeps_to_its_wait(tmp_path):
    with InProcessCluster(nodes=1) as cluster, ExitStack() as cleanup:
        cluster.kill(1)
        variables = {"KV_ENDPOINTS": cluster.endpoints[0], "KV_TIMEOUT": "1"}
        programs = {}
        for name, options in {"long": ["--wait=600"], "short": ["--wait=3"], "none": []}.items():
            command = [*COMMAND, "lock", "door/", *options, "--", "echo", "ran"]
            programs[name] = Program(cleanup, tmp_path / name, command, variables)
        block_until(lambda: all(program.has_said("cannot connect") for program in programs.values()))
        assert [programs[name].process.wait(WAIT_S) for name in ("short", "none")] == [3, 3]
        cluster.restart(1)
        assert (programs["long"].process.wait(WAIT_S), programs["long"].out.read_text()) == (0, "ran\n")
