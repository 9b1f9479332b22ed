"""Authorization in a simulated cluster, whose checkers compare the results and state hashes of all replicas.

A log entry's `principal` is its sender's user id or, after a password login, the id of that password. `enable_auth`
lets alice write under a/ and bob under b/.
"""

import re

import pytest
from kvproto.command_pb2 import AuthCommand, Entry
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim import Simulation, SimulationConfig, World

from kvstore.state.auth.access_control import ANONYMOUS
from tests.api.auth.random_requests import RandomRequests, Request, setup_requests
from tests.seeds import seeds
from tests.sim.helpers import any_follower, start_world, wait, wait_for_election, wait_until_caught_up
from tests.state.accounts import DENIED, REVOCATIONS, enable_auth
from tests.state.helpers import grant, put

# Nodes keep so little of the log, on disk and in memory, that a lagging peer soon needs a snapshot.
SHORT_LOG = {"log_slots_max": 32, "cached_slots_max": 2}


def submit(world: World, node_id: int, *entries: Entry) -> None:
    for entry in entries:
        copy = Entry.FromString(entry.SerializeToString())
        world.machines[node_id].run_on_replica(lambda replica, _now, copy=copy: replica.writes.add(copy))


def start_secured(**settings: object) -> tuple[World, int]:
    world = start_world(**settings)
    leader = wait_for_election(world)
    submit(world, leader, *enable_auth())
    wait(world, lambda: all(machine.store.auth.is_enabled for machine in world.machines.values()))
    return world, leader


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["permission", "password"])
def test_partitioned_node_cannot_write_for_a_revoked_user(kind: str) -> None:
    world, leader = start_secured(**SHORT_LOG)
    stale = any_follower(world)
    store = world.machines[leader].store
    alice, bob = (store.auth.users[name].password_id for name in ("alice", "bob"))
    submit(world, stale, Entry(put=put(b"a/1", b"before"), principal=alice))
    wait(world, lambda: world.machines[stale].store.revision == 2)
    world.isolate(stale)
    revocation, _error = REVOCATIONS[kind]  # a log entry that revokes alice's permission or changes her password
    submit(world, leader, revocation)
    for _ in range(100):  # the log moves on, so the node learns of the revocation from a snapshot
        submit(world, leader, Entry(put=put(b"b/1"), principal=bob))
        world.run_for(0.1)
    assert world.machines[stale].store.auth.revision < store.auth.revision
    submit(
        world,
        stale,
        Entry(put=put(b"a/1", b"after"), principal=alice),
        Entry(put=put(b"b/2", b"done"), principal=bob),
    )

    world.heal()
    wait(world, lambda: world.machines[stale].store.get(b"b/2").value == b"done")
    assert world.machines[stale].store.installed_snapshot_end, "expected a snapshot install"
    world.crash(leader, power_lost=True)
    world.restart(leader)
    wait_for_election(world)
    wait_until_caught_up(world)

    assert [machine.store.get(b"a/1").value for machine in world.machines.values()] == [b"before"] * 3


def test_leader_still_expires_leases_and_compacts() -> None:
    """The leader's own commands need no user. The put creates revision 2, and the lease's expiry revision 3."""
    world, leader = start_secured(compaction_retention_s=1.0)
    store = world.machines[leader].store
    alice = store.auth.users["alice"].id
    submit(
        world,
        leader,
        Entry(lease_grant=grant(lease_id=7, ttl_s=2), principal=alice),
        Entry(put=put(b"a/1", lease=7), principal=alice),
    )
    wait(world, lambda: store.revision == 3 and store.compacted_revision >= 2)


def submit_write(world: World, node_id: int, request: Request) -> None:
    """Submit a request if it is a write, with its user's principal as found in the node's possibly stale state."""
    # The RPC AuthUserAdd, for example, is the field user_add.
    name = "_".join(re.findall("[A-Z][a-z]+", request.method.removeprefix("Auth"))).lower()
    user = world.machines[node_id].store.auth.users.get(request.user)
    principal = ANONYMOUS if user is None else user.password_id
    if name in AuthCommand.DESCRIPTOR.fields_by_name:
        submit(world, node_id, Entry(auth={name: request.fields}, principal=principal))
    elif name in Entry.DESCRIPTOR.fields_by_name:
        submit(world, node_id, Entry(**{name: request.fields}, principal=principal))


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([0, 1, 232889533], "simulator", per_run=2))
def test_replicas_agree_on_random_writes_and_auth_changes_under_faults(seed: int) -> None:
    """Restarts and snapshots empty a replica's permission caches, which must not change any outcome."""
    world, rng = start_world(seed=seed, **SHORT_LOG), RandomRequests(seed)
    leader = wait_for_election(world)
    for request in setup_requests():  # these create the users and roles, and enable authentication
        submit_write(world, leader, request)
    wait(world, lambda: all(machine.store.auth.is_enabled for machine in world.machines.values()))
    for _ in range(16):  # enough to even out the rounds in which few requests are permitted
        world.isolate(rng.choice(world.up_nodes))
        for _ in range(200):
            submit_write(world, rng.choice(world.up_nodes), rng.request())
            world.run_for(0.02)
        world.heal()
        world.crash(victim := rng.choice(world.up_nodes), power_lost=True)
        world.restart(victim)
        wait_for_election(world)
    world.run_for(5)
    wait_until_caught_up(world)
    stores = [machine.store for machine in world.machines.values()]
    assert len({store.state_hash for store in stores}) == 1
    assert min(stores[0].revision, stores[0].auth.revision) > 60, "too few requests were permitted"


@pytest.mark.long
def test_random_runs_permit_some_writes_and_deny_others() -> None:
    seeds = [seed for seed in range(1, 40) if SimulationConfig.from_seed(seed).uses_auth]
    assert seeds
    for seed in seeds:
        simulation = Simulation(seed)
        simulation.run()
        results = [result for slot in simulation.world.state_checker.results.values() for result in slot]
        denied = [index for index, result in enumerate(results) if getattr(result, "message", "") == DENIED]
        if denied and any(isinstance(result, PutResponse) for result in results[denied[0] :]):
            return
    pytest.fail(f"no write was denied in the runs of seeds {seeds}")
