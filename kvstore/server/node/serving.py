"""Decides whether a node serves its clients, and which reason it gives if it does not.

`serving_state` is a pure function of the `NodeFacts`, and no other code suspends or resumes the API. Code that changes
a fact calls `Serving.update`, which reconsiders all facts. So when one problem is resolved, the API stays closed if
another problem remains.
"""

from typing import Final, NamedTuple

from kvstore.api.backend import Listeners
from kvstore.api.frontend import Frontend, ServingState
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.replica.leadership.health import HealthStatus, Serves
from kvstore.server.node.node import Node


class StartStep(NamedTuple):
    """What a starting node is doing. `is_blocked` means that the node must wait for another node or an operator."""

    description: str
    is_blocked: bool = False


STARTING: Final = StartStep("this node is starting")


class NodeFacts(NamedTuple):
    """The facts that determine whether a node serves.

    Attributes:
        start_step: The current step of the start, or None once the node has started.
        is_corrupt: The node is quarantined.
        divergence: A description of how this node's timeline differs from a peer's. It is None if no member's timeline
            differs, or if a quorum has confirmed this node's timeline.
        is_leaving: The node is being removed from the cluster.
    """

    start_step: StartStep | None = None
    is_corrupt: bool = False
    divergence: str | None = None
    is_leaving: bool = False
    has_leader: bool = False
    health: HealthStatus = HealthStatus()


def serving_state(facts: NodeFacts) -> ServingState:
    """Return the state for the client ports. If there are several problems, report the first in the order below."""
    if facts.is_corrupt:
        state = ServingState("this node has found its data corrupt and is about to rebuild it", ends_calls=True)
    elif facts.start_step is not None:
        state = ServingState(facts.start_step.description, is_starting=not facts.start_step.is_blocked)
    elif facts.divergence is not None:
        reason = f"{facts.divergence}; waiting for the other members to show which history has a quorum"
        state = ServingState(reason, ends_calls=True)
    elif facts.is_leaving:
        # Refuse new calls even before the removal is complete. Once the node has been removed, it cannot learn the
        # outcome of the requests that are still in progress.
        state = ServingState("this node is being removed from the cluster")
    else:
        state = ServingState(is_healthy=facts.has_leader and not facts.health.has_stepped_aside)
    return state._replace(refuses_grpc=facts.health.serves is Serves.NOTHING)


class Serving:
    """Collects the facts about a running node, and passes the resulting `ServingState` to its frontend.

    Attributes:
        accepts_calls: Whether the API is open.
        listeners: Notified after each update, before the frontend gets the new state.
    """

    def __init__(self, frontend: Frontend, node: Node, divergence: Divergence) -> None:
        self.frontend = frontend
        self._node = node
        self._divergence = divergence
        self._start_step: StartStep | None = STARTING
        self.accepts_calls = False
        self.listeners = Listeners()

    def set_start_step(self, step: StartStep | None) -> None:
        """Record the current step of the start. Pass None once the node has started."""
        self._start_step = step
        self.update()

    def update(self) -> None:
        """Decide again whether the node serves clients. Call this whenever one of the `NodeFacts` may have changed."""
        node = self._node
        divergence = self._divergence
        status = node.replica.status()
        configuration = node.configuration()
        facts = NodeFacts(
            self._start_step,
            # Do not take `is_corrupt` and `is_leaving` from `node.health`, which lags until its next periodic check.
            is_corrupt=node.corruption is not None,
            is_leaving=status.acceptor_id in configuration.leaving,
            divergence=divergence.describe() if divergence.is_in_doubt(configuration) else None,
            has_leader=status.leader is not None,
            health=node.health,
        )

        state = serving_state(facts)
        self.accepts_calls = state.refusal is None and not state.refuses_grpc
        self.listeners.notify()
        self.frontend.set_state(state)
