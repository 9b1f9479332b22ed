"""Durations and sizes of a benchmark run."""

from dataclasses import dataclass
from typing import Final, Literal

from benchmarks.load.loops import ClientWorkload


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Durations and sizes of a run.

    Attributes:
        etcd: The etcd program to compare with.
        baseline: The `kv-server` program of another build. If set, that build is measured too.
        rounds: Repetitions of each workload.
        seconds: Measured time per round.
        warmup_s: Unmeasured time at the start of each round.
        settle_s: Pause that lets a cluster become idle between the phases of a benchmark.
        idle_s: Sampling period for idle CPU usage.
        flood_s: Duration of each flood. It must exceed the 5 s TTL of the bystander's lock.
        compaction_s: The time between two compactions in the suite `sustained`.
        keys: Number of keys in the default key space.
        listed_keys: Number of keys under the prefix that the range benchmarks read.
        bulk_keys: Keys per bulk load or range delete. The watch replay benchmark reads four times as many events.
        large_key_count: Number of keys in the large key space.
        store_gigabytes: Total size of the values in the suite `size`.
        value_bytes: Size of each value.
        fleet_divisor: Each fleet is this many times smaller than its name says.
        fleet_ttl_s: The TTL of a fleet's leases, from which the lengths of its faults follow.
    """

    etcd: str = "etcd"
    baseline: str = ""
    rounds: int = 5
    seconds: float = 1.0
    warmup_s: float = 0.2
    settle_s: float = 1.0
    idle_s: float = 20.0
    flood_s: float = 12.0
    compaction_s: float = 60.0
    keys: int = 1_000
    listed_keys: int = 10_000
    bulk_keys: int = 50_000
    large_key_count: int = 1_000_000
    store_gigabytes: float = 2.0
    value_bytes: int = 256
    fleet_divisor: int = 1
    fleet_ttl_s: int = 10

    def client_library_workload(self, operation: Literal["put", "get"], *, in_flight: int = 256) -> ClientWorkload:
        """Return one round's workload for a client library."""
        return ClientWorkload(
            operation=operation,
            in_flight=in_flight,
            seconds=self.seconds,
            warmup_s=self.warmup_s,
            keys=self.keys,
            value_bytes=self.value_bytes,
        )


FULL: Final = Settings()
QUICK: Final = Settings(
    rounds=1,
    seconds=0.7,
    listed_keys=2_000,
    bulk_keys=5_000,
    idle_s=4.0,
    flood_s=6.0,
    compaction_s=3.0,
    large_key_count=20_000,
    store_gigabytes=0.1,
    fleet_divisor=20,
    fleet_ttl_s=5,
)
