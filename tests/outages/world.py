"""What the parts of a run share, and the settings that a seed picks."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.effects import Role
from kvstore.paxos.types import node_id_of
from kvstore.replica.config import ReplicaConfig
from tests.outages.checks import History, Progress
from tests.outages.workload import Workload
from tests.virtual.faulty import FaultyCluster

FREE_MIN_MIB: Final = 4
_TIGHT_VOLUME_BYTES: Final = 24 << 20  # ample for the node, but not for the download of a snapshot


@dataclass(frozen=True)
class Settings:
    """What is fixed for a whole run.

    Attributes:
        has_tight_volumes: The first nodes have no room for a snapshot. Their logs are long enough never to need one.
        backlog_bytes: How much may wait for a stalled disk.
    """

    nodes: int
    has_learner: bool
    priorities: tuple[int, ...]
    has_tight_volumes: bool
    flags: dict[str, Any]
    value_bytes: int
    backlog_bytes: int
    checkpoint_bytes: int

    @classmethod
    def pick(cls, rng: Random) -> "Settings":
        nodes, has_tight_volumes = rng.choices((1, 3, 5), (2, 16, 1))[0], rng.random() < 0.25
        flags: dict[str, Any] = {}
        if not has_tight_volumes and rng.random() < 0.7:
            flags["log_retention_slots"] = 100
        flags |= rng.choice(({}, {}, {"auto_compaction_retention": "3s"}))
        flags |= rng.choice(({}, {"quota_backend_bytes": 3 << 20}))
        return cls(
            nodes=nodes,
            has_learner=rng.random() < 0.15,
            priorities=tuple(rng.randrange(4) for _ in range(nodes)) if rng.random() < 0.35 else (),
            has_tight_volumes=has_tight_volumes,
            flags=flags,
            value_bytes=rng.choice((100, 2000, 24000)),
            backlog_bytes=rng.choice((64 << 10, 32 << 20)),
            checkpoint_bytes=rng.choice((1 << 20, 4 << 20)),
        )

    @contextmanager
    def sped_up(self) -> Iterator[None]:
        """Make rare background work frequent, and large limits small, so that a run of a minute meets them."""
        constants = {
            "kvstore.acceptor_log.schema.CHECKPOINT_BYTES": self.checkpoint_bytes,
            "kvstore.state.database.checkpointer.CHECKPOINT_BYTES": self.checkpoint_bytes,
            "kvstore.peers.snapshot.stream._HISTORY_FRAME_BYTES": 64 << 10,
            "kvstore.recovery.integrity._SCRUB_INTERVAL_S": 8.0,
            "kvstore.replica.storage.corruption.CHECK_INTERVAL_SLOTS": 50,
            "kvstore.server.node.quarantine._REBUILD_BACKOFF_S": 5.0,
        }
        defaults = ReplicaConfig.__init__.__kwdefaults__
        with ExitStack() as patches:
            for name, value in constants.items():
                patches.enter_context(patch(name, value))
            patches.enter_context(patch.dict(defaults, backlog_bytes_max=self.backlog_bytes, session_ttl_s=20.0))
            yield


class World:
    """A cluster with its clients and checks."""

    def __init__(self, seed: int, directory: Path, history: History) -> None:
        self.rng = Random(seed)
        self.history = history
        settings = self.settings = Settings.pick(self.rng)
        flags = settings.flags | {"disk_free_min_mib": FREE_MIN_MIB, "watch_progress_interval": "2s"}
        cluster = self.cluster = FaultyCluster(directory, nodes=settings.nodes, seed=seed, **flags)
        for node_id, priority in enumerate(settings.priorities, 1):
            cluster.node_settings[node_id] = {"leader_priority": priority}
        for node_id in cluster.node_ids if settings.has_tight_volumes else ():
            cluster.machine(node_id).disk.available_bytes = _TIGHT_VOLUME_BYTES
            history.has_cause.add(cluster.machine(node_id))  # if the first peer to start offers it a snapshot
        self.progress = Progress(history)
        self.workload = Workload(cluster, self.progress, self.fork_rng(), value_bytes=settings.value_bytes)
        self.now = asyncio.get_running_loop().time
        self._configuration: ClusterConfiguration | None = None

    def fork_rng(self) -> Random:
        """Return a generator for one task, so that its timing does not change what the others pick."""
        return Random(self.rng.random())

    @property
    def configuration(self) -> ClusterConfiguration:
        """The newest that any node has been seen to know."""
        known = [self.cluster.node(node_id).configuration() for node_id in self._started()]
        self._configuration = max(filter(None, [self._configuration, *known]), key=lambda each: each.epoch)
        return self._configuration

    @property
    def members(self) -> list[int]:
        return sorted(node_id_of(each) for each in self.configuration.members if each not in self.configuration.leaving)

    @property
    def removed(self) -> list[int]:
        return sorted({*map(node_id_of, self.configuration.removed)} - {*map(node_id_of, self.configuration.members)})

    @property
    def voters(self) -> list[int]:
        return sorted(map(node_id_of, self.configuration.voters))

    @property
    def leader(self) -> int | None:
        """The node that has led most recently, if it still believes that it does."""
        replicas = {node_id: self.cluster.node(node_id).replica for node_id in self._started()}
        leaders = [node_id for node_id, replica in replicas.items() if replica.status().role is Role.LEADER]
        return max(leaders, key=lambda node_id: replicas[node_id].promised, default=None)

    def _started(self) -> list[int]:
        machines = map(self.cluster.machine, self.cluster.node_ids)
        return [machine.node_id for machine in machines if machine.has_started and machine.is_alive]
