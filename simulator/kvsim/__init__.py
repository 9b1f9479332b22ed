"""A deterministic simulator that runs production code under faults and checks invariants after every step.

Paxos, request routing, the state machine (on in-memory SQLite), watches, locks, log verification, the peer handshake,
joins and snapshot transfers are production code. Time, the network, disks and processes are simulated. gRPC, the wire
encoding and real files are not covered: messages travel as objects.

`Simulation` draws a cluster, a workload and a fault plan from a seed. The same seed always gives the same trace:

    simulation = Simulation(seed, SimulationConfig.from_seed(seed, nodes=(5,), kinds=(FaultKind.CRASH,)))
    simulation.trace.subscribe(lambda event: print(format_event(event)))
    report = simulation.run()

`World` is the same cluster without workload or faults, for scripted scenarios:

    world = World(seed, WorldConfig(nodes=3))
    world.start()
    assert world.run_until(lambda: world.leader() is not None, within_s=10)
    world.add_client("alice").run(script)  # see kvsim.workloads.clients
    world.partition((1,), (2, 3))
    world.run_for(5)
    world.check_histories()  # checks what the clients observed, for example for linearizability

Both raise `InvariantViolation` when a check fails.
"""

from kvsim.checkers.invariants import INVARIANTS, InvariantViolation
from kvsim.event_text import format_event
from kvsim.events import Event
from kvsim.faults import Fault, FaultKind
from kvsim.simulation import Report, Simulation
from kvsim.simulation_config import SimulationConfig
from kvsim.world import World, WorldConfig

__all__ = [
    "INVARIANTS",
    "Event",
    "Fault",
    "FaultKind",
    "InvariantViolation",
    "Report",
    "Simulation",
    "SimulationConfig",
    "World",
    "WorldConfig",
    "format_event",
]
