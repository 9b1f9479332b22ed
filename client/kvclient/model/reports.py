"""The results of maintenance calls: hashes, disk usage, callers and alarms."""

from dataclasses import dataclass
from typing import NamedTuple

from kvclient.errors import KvError
from kvclient.model.results import KeyValue


@dataclass(frozen=True, slots=True)
class EndpointHash:
    """One endpoint's `hash` of the key history from `compact_revision` to `revision`.

    If the request failed, `error` is set and the numbers are 0.
    """

    endpoint: str
    error: KvError | None = None
    hash: int = 0
    revision: int = 0
    compact_revision: int = 0


@dataclass(frozen=True, slots=True)
class PrefixUsage:
    """The space used under one prefix. Each stored version also takes about 150 bytes that are not counted here.

    Attributes:
        keys: The number of keys that exist now.
        live_bytes: The size of those keys and their values.
        history_bytes: The size of overwritten and deleted versions, which compaction frees.
    """

    prefix: bytes
    keys: int
    live_bytes: int
    history_bytes: int


@dataclass(frozen=True, slots=True)
class CallerUsage:
    """How much of a node's time and memory one caller has used.

    Attributes:
        kind: What the caller is: a "user", a "host" (while authentication is disabled), or "anonymous". An anonymous
            caller stands for all clients on one port that have not logged in, and its `name` identifies that port.
        used_s: Total time that the node has spent on the caller.
        waited_s: Total time during which the caller waited for its turn.
        held_bytes: Memory that the node now holds for the caller.
        cut_offs: The number of the caller's connections that were closed to free memory.
        is_slowed: Whether the caller has had to wait in the last few seconds.
        number: The number that stands for a user in the metrics, as in the label `#3`. It is 0 for other callers.
    """

    name: str
    kind: str
    connections: int
    used_s: float
    waited_s: float
    held_bytes: int
    cut_offs: int
    is_slowed: bool
    number: int = 0


@dataclass(frozen=True, slots=True)
class EndpointCallers:
    """The callers of one endpoint, and the node's limit on the memory that it holds for them.

    If the request failed, `error` is set.
    """

    endpoint: str
    error: KvError | None = None
    callers: tuple[CallerUsage, ...] = ()
    memory_max_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Alarm:
    """An active alarm on the member `member_id`. `name` is "NOSPACE" or "CORRUPT"."""

    member_id: int
    name: str


class Contender(NamedTuple):
    """A client that holds a lock or waits for it.

    Attributes:
        kv: The contender's key in the lock's queue.
        description: The text with which the contender describes itself to other clients.
        holds: Whether the contender holds the lock. For a semaphore, that depends on the semaphore's limit, which each
            contender records in the name of a second key. If the second key is missing, `holds` is True only if the
            contender is first in the queue.
    """

    kv: KeyValue
    description: bytes
    holds: bool
