"""A virtual cluster whose machines, disks and links can fail, and whose runs are reproducible.

    async def test_writes_go_on_while_the_leader_cannot_apply(tmp_path: Path) -> None:
        async with FaultyCluster(tmp_path) as cluster:
            with cluster.stalled(cluster.leader, STATE), cluster.machine(cluster.followers[0]).disk.slow(0.4):
                await cluster.client().put("key", "value")

Each node runs `kvstore.server.process.serve`, and is started again when it exits, as by systemd. No thread takes part,
and the clock waits for none: the jobs of threads run on the event loop, after the virtual time that they would take.
"""

import asyncio
import logging
import os
import secrets
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, NoReturn, Self
from unittest.mock import patch

from kvclient import AsyncClient
from kvclient.shared.background_log import background_log

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.errors import DiskFull
from kvstore.acceptor_log.high_water import HighWaterFile
from kvstore.acceptor_log.space import DiskSpace
from kvstore.callers import Scheduler
from kvstore.net.partitions import NODES_MAX, Partitions
from kvstore.server import process
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.server import Server
from tests.virtual import peer_calls
from tests.virtual.cluster import VirtualCluster
from tests.virtual.disk import STATE, Disk, DiskThread
from tests.virtual.hosts import Host, current_host, run_unless_paused
from tests.virtual.network import End, Link, Network
from tests.virtual.servers import Servers

logger = logging.getLogger(__name__)

_RESTART_S = 1.0
_STOP_TIMEOUT_S = 10.0  # between SIGTERM and SIGKILL
_JOB_S = 0.001


class _Exit(BaseException):
    """Takes the place of `os._exit` and `os.execv`."""


class Machine(Host):
    """The host of a node.

    Attributes:
        server: The latest one of the running process.
        has_started: Whether `server` has finished starting.
        supervisor: Runs one process after another, until one ends normally or is stopped.
        expected_errors: The kinds of fatal error for which the test has given cause. Any other fails the test.
    """

    def __init__(self, node_id: int, directory: Path, network: Network, rng: Random) -> None:
        super().__init__(f"node {node_id}")
        self.node_id = node_id
        self.is_alive = False
        self.disk = Disk(self, directory, rng)
        self.server: _Server | None = None
        self.has_started = False
        self.supervisor: asyncio.Task[None] | None = None
        self.expected_errors: tuple[type[BaseException], ...] = ()
        self.on_sigterm: Callable[[], None] = lambda: None
        self.put_files_back: Callable[[], None] = lambda: None
        self._network = network

    def die(self, *, loses_unsynced: bool = False) -> None:
        """End the process as far as others can tell. Its objects are cleaned up afterwards, without any effect."""
        if self.is_alive:
            self.is_alive = False
            self.put_files_back = self.disk.freeze(loses_unsynced=loses_unsynced)
            for end in self._network.connections(self):
                end.abort()
            self.disk.retry_stalled_syncs()
            self.resume()


class _Processes(Servers):
    def __init__(self, partitions: Partitions, machine: Callable[[int], Machine], network: Network, seed: int) -> None:
        super().__init__(partitions, seed=seed)
        self._machine, self._network = machine, network
        self._processes: dict[int, asyncio.Task[None]] = {}
        self.stopping: set[int] = set()

    def create_server(self, config: ServerConfig, *, disk_space: DiskSpace | None, **_: object) -> Server:
        machine = self._machine(config.node_id)
        server = machine.server = self.running[config.node_id] = _Server(
            config,
            message_filter=self._partitions.can_send,
            disk_space=disk_space or DiskSpace(machine.disk, free_min_bytes=config.disk_free_min_bytes),
            rng=Random(self._rng.random()),
        )
        machine.has_started = False
        return server

    def start(self, config: ServerConfig) -> None:
        machine = self._machine(config.node_id)
        assert machine.supervisor is None or machine.supervisor.done(), f"{machine} is running"
        machine.is_powered = True
        self._network.retransmit()
        self.stopping.discard(config.node_id)
        machine.supervisor = asyncio.create_task(self._supervise(machine, config))

    async def _supervise(self, machine: Machine, config: ServerConfig) -> None:
        while config.node_id not in self.stopping:
            machine.is_alive = True
            serving = asyncio.create_task(process.serve(config), context=machine.context.copy())
            self._processes[config.node_id] = serving
            await asyncio.wait([serving])
            del self._processes[config.node_id]
            error = None if serving.cancelled() else serving.exception()
            machine.die()
            if machine.server is not None:
                with suppress(Exception):
                    await asyncio.create_task(machine.server.crash(), context=machine.context.copy())
            machine.put_files_back()
            machine.server, machine.has_started = None, False
            self.running.pop(config.node_id, None)
            if error is None or (config.node_id in self.stopping and not isinstance(error, _Exit)):
                return
            cause = error.args[0] if isinstance(error, _Exit) else error
            machine.context.run(logger.warning, "exited", extra={"reason": repr(cause)})
            if not isinstance(cause, machine.expected_errors):
                self.failures.append((config.node_id, cause))
            if config.node_id not in self.stopping:
                await asyncio.sleep(_RESTART_S)

    async def stop(self, node_ids: Any, *, gracefully: bool, loses_power: bool = False) -> None:
        machines = list(map(self._machine, node_ids))
        supervisors = [machine.supervisor for machine in machines if machine.supervisor is not None]
        self.stopping.update(machine.node_id for machine in machines)
        if gracefully and supervisors:
            for machine in machines:
                asyncio.get_running_loop().call_soon(machine.on_sigterm, context=machine.context)
            await asyncio.wait(supervisors, timeout=_STOP_TIMEOUT_S)
        for machine in machines:
            machine.is_powered &= not loses_power
            if (serving := self._processes.get(machine.node_id)) is not None and machine.is_alive:
                machine.die(loses_unsynced=loses_power)
                if machine.server is not None and machine.server.is_releasing:
                    # Cancelling it now would leave a port or a file open, which the kernel does not.
                    machine.server._supervisor.crash()
                    machine.on_sigterm()
                else:
                    serving.cancel()
        if supervisors:
            await asyncio.wait(supervisors)

    def has_started(self, node_id: int) -> bool:
        return self._machine(node_id).has_started and self._machine(node_id).is_alive

    def _are_connected(self, one: int, other: int) -> bool:
        a, b = self._machine(one), self._machine(other)
        return super()._are_connected(one, other) and self._network.passes(a, b) and self._network.passes(b, a)


class _Server(Server):
    is_releasing = False  # whether `stop` or `crash` has begun to close the ports and files

    async def start(self) -> None:
        await super().start()
        _machine().has_started = True

    async def stop(self) -> None:
        self._resources.callback(setattr, self, "is_releasing", True)  # the last callback runs first
        await (super().stop() if _machine().is_alive else self.crash())

    async def crash(self) -> None:
        self.is_releasing = True
        await super().crash()


class FaultyCluster(VirtualCluster):
    """Faults are in the methods below, and in those of `network`, `machine(i)` and `machine(i).disk`.

    Create it on the test's event loop, where its clients must run too. Only one can run at a time, and only its peer
    ports can use TLS.

    Attributes:
        node_settings: Further settings of single nodes, by id.
    """

    _servers: _Processes

    def __init__(self, data_dir: Path, **options: Any) -> None:
        super().__init__(data_dir, **options)
        self.node_settings: dict[int, dict[str, Any]] = {}
        self.network = Network()
        self._rng = Random(self._seed)
        self._machines: dict[int, Machine] = {}
        for i in range(1, NODES_MAX + 1):
            self._machines[i] = Machine(i, self.data_dir / str(i), self.network, Random(self._rng.random()))
            for offset in (0, 1):
                self.network.listeners[int(self._address(i, offset=offset).rpartition(":")[2])] = self._machines[i]

    async def __aenter__(self) -> Self:
        with ExitStack() as patches:
            for replacement in self._replacements():
                patches.enter_context(replacement)
            await super().__aenter__()
            self._patches = patches.pop_all()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        with self._patches:
            try:
                await super().__aexit__(*exc_info)
            finally:
                for end in list(self.network.ends):
                    end.abort()

    def machine(self, node_id: int) -> Machine:
        return self._machines[node_id]

    def links(self, node_id: int, *, with_clients: bool = False) -> list[Link]:
        """Return the links between a node and all others, in both directions."""
        machine = self.machine(node_id)
        others: list[Host] = [other for other in self._machines.values() if other is not machine]
        others += [self.network.outside] if with_clients else []
        return [link for other in others for link in ((machine, other), (other, machine))]

    @contextmanager
    def stalled(self, node_id: int, *files: str) -> Iterator[None]:
        """Do what `Disk.stalled` does, and have the node run into it: it syncs its state only at a checkpoint."""
        with self.machine(node_id).disk.stalled(*files):
            if self._servers.has_started(node_id):
                node = self.node(node_id)
                node.inbox.post(lambda _now: node.replica.request_checkpoint())
            yield

    async def cut_power(self, *node_ids: int) -> None:
        """Crash nodes, which lose what they have not synced, and are silent on the network until they start."""
        await self._servers.stop(node_ids, gracefully=False, loses_power=True)

    async def wait_for_stops(self) -> None:
        """Kill the nodes that are stopping, if those who stopped them have not waited for that."""
        await self.kill(*sorted(self._servers.stopping))

    def start(self, node_id: int) -> None:
        """Start a node that does not run, without waiting for it."""
        self._servers.start(self.config(node_id))

    def join(self, node_id: int, **settings: Any) -> None:
        """Start a node with `--join`, without waiting for it."""
        self._prepare_joiner(node_id, settings)
        self.start(node_id)

    def check(self) -> None:
        """Raise `NodeFailed` if a node has exited with an error that is not among its `expected_errors`."""
        self._servers.check()

    def is_alive(self, node_id: int) -> bool:
        supervisor = self.machine(node_id).supervisor
        return supervisor is not None and not supervisor.done()

    def client(self, *node_ids: int, **options: Any) -> AsyncClient[Any]:
        client = super().client(*node_ids, **options)
        client._context.rng.seed(self._rng.random())
        return client

    def _settings(self, node_id: int) -> dict[str, Any]:
        return super()._settings(node_id) | self.node_settings.get(node_id, {})

    def _has_effects(self, node_id: int) -> bool:
        return self.machine(node_id).is_alive

    def _create_server(self, config: ServerConfig, **options: Any) -> Server:
        return self._servers.create_server(config, **options)

    def _create_servers(self) -> Servers:
        return _Processes(self._running_partitions(), self.machine, self.network, self._seed)

    def _replacements(self) -> list[Any]:
        loop: Any = asyncio.get_running_loop()
        network, wall_time = self.network, loop.wall_time
        return [
            # Processes
            patch.object(asyncio.Handle, "_run", run_unless_paused),
            patch.object(process, "Server", self._create_server),
            patch.object(process, "_abort_process", _exit),
            patch.object(process, "_restart_process", _exit),
            patch.object(loop, "add_signal_handler", lambda _signal, call: setattr(_machine(), "on_sigterm", call)),
            # The network
            patch.object(loop, "sock_connect", network.sock_connect),
            patch.object(loop, "_make_socket_transport", network.make_socket_transport),
            patch.object(loop, "add_reader", network.add_reader),
            patch("kvstore.peers.transport.link.read_traffic", End.traffic),
            patch("kvstore.peers.transport.connector.Connector.channel", peer_calls.channel),
            # Disks
            patch.object(os, "fsync", _sync),
            patch.object(os, "fdatasync", _sync),
            patch.object(SqliteAcceptorLog, "_commit_rows", _unless_full(SqliteAcceptorLog._commit_rows)),
            # Threads
            patch("tests.virtual.clock._is_another_thread_working", lambda: False),
            patch("kvstore.server.node.loop.DiskThread", lambda name: DiskThread(name, _machine(), _machine().disk)),
            patch.object(HighWaterFile, "start_sync_thread", lambda file: setattr(file, "_fdatasync", lambda _: None)),
            patch.object(HighWaterFile, "write", _and_sync(HighWaterFile.write)),
            patch.object(loop, "run_in_executor", _run_job),
            patch("kvstore.system.threads.start_in_own_thread", _call_now),
            patch("kvclient.shared.process.start_thread", lambda function: function()),
            patch.object(background_log, "uses_thread", new=False),  # its thread never ends, so it cannot run inline
            # Clocks and randomness
            patch.object(loop, "wall_time", lambda: wall_time() + current_host(network.outside).wall_offset_s),
            patch.object(time, "time_ns", lambda: int(time.time() * 1e9)),
            patch.object(time, "perf_counter", loop.time),
            patch.dict(Scheduler.__init__.__kwdefaults__, clock=loop.time),
            patch.object(secrets, "randbits", self._rng.getrandbits),
            patch.object(secrets, "token_bytes", lambda size=32: self._rng.randbytes(size)),
        ]


def _machine() -> Machine:
    machine = current_host(None)
    assert isinstance(machine, Machine), "only a node does this"
    return machine


def _exit(error: BaseException) -> NoReturn:
    _machine().die()
    raise _Exit(error)


def _sync(_fd: int) -> None:
    if isinstance(machine := current_host(None), Machine):
        machine.disk.on_sync()


def _unless_full(commit: Callable[..., None]) -> Callable[..., None]:
    def commit_unless_full(log: SqliteAcceptorLog, rows: object) -> None:
        if _machine().disk.is_full:
            raise DiskFull(log.directory.acceptor_db, reason="database or disk is full")
        commit(log, rows)

    return commit_unless_full


def _and_sync(write: Callable[..., None]) -> Callable[..., None]:
    def write_and_sync(file: HighWaterFile, mark: object) -> None:
        write(file, mark)
        file.sync()

    return write_and_sync


def _call_now(function: Callable[..., Any], *arguments: Any) -> Future[Any]:
    future: Future[Any] = Future()
    try:
        future.set_result(function(*arguments))
    except Exception as error:
        future.set_exception(error)
    return future


def _run_job(_executor: object, function: Callable[..., Any], *arguments: Any) -> "asyncio.Future[Any]":
    """Run a job of `asyncio.to_thread`. Only those that write a snapshot wait for the disk."""
    loop, machine, outcome = asyncio.get_running_loop(), current_host(None), _call_now(function, *arguments)
    job = loop.create_future()

    def end() -> None:
        if not job.done():
            job.set_exception(error) if (error := outcome.exception()) else job.set_result(outcome.result())

    if isinstance(machine, Machine) and machine.disk.is_receiving_snapshot:
        machine.disk.after_sync((STATE,), end)
    else:
        loop.call_later(_JOB_S, end)
    return job
