"""Whether a node serves its clients, as a function of what is true of it now.

Nothing else suspends or resumes the API. Whoever changes a fact has the state computed again, so the end of one
obstacle cannot open a node that another one still keeps closed.
"""

from typing import Final, NamedTuple

from kvstore.api.backend import Listeners
from kvstore.api.frontend import Frontend, ServingState
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.replica.leadership.health import HealthStatus, Serves
from kvstore.server.node import Node


class StartStep(NamedTuple):
    """What a starting node is doing. It `is_blocked` if it can go on only after another node or an operator acts."""

    description: str
    is_blocked: bool = False


STARTING: Final = StartStep("this node is starting")


class NodeFacts(NamedTuple):
    """All that decides whether a node serves.

    Attributes:
        start_step: None once the node has started.
        is_corrupt: The node is quarantined.
        divergence: The disagreement with its peers, while the node may be the one whose timeline has diverged.
        is_leaving: The node is being removed from the cluster.
    """

    start_step: StartStep | None = None
    is_corrupt: bool = False
    divergence: str | None = None
    is_leaving: bool = False
    has_leader: bool = False
    health: HealthStatus = HealthStatus()


def serving_state(facts: NodeFacts) -> ServingState:
    """Return what the client ports must do. Of several obstacles, clients are told the first in the order below."""
    if facts.is_corrupt:
        state = ServingState("this node has found its data corrupt and is about to rebuild it", ends_calls=True)
    elif facts.start_step is not None:
        state = ServingState(facts.start_step.description, is_starting=not facts.start_step.is_blocked)
    elif facts.divergence is not None:
        reason = f"{facts.divergence}; waiting for the other members to show which history has a quorum"
        state = ServingState(reason, ends_calls=True)
    elif facts.is_leaving:
        # Once the node is removed, it cannot learn the outcome of the requests still in progress.
        state = ServingState("this node is being removed from the cluster")
    else:
        state = ServingState(is_healthy=facts.has_leader and not facts.health.has_stepped_aside)
    return state._replace(refuses_grpc=facts.health.serves is Serves.NOTHING)


class Serving:
    """Keeps a frontend in the state that the facts about a node call for.

    Attributes:
        accepts_calls: Whether the API is open.
        listeners: Notified after each update, before the frontend follows it.
    """

    def __init__(self, frontend: Frontend, node: Node, divergence: Divergence) -> None:
        self.frontend = frontend
        self._node = node
        self._divergence = divergence
        self._start_step: StartStep | None = STARTING
        self.accepts_calls = False
        self.listeners = Listeners()

    def set_start_step(self, step: StartStep | None) -> None:
        """Say what the node is doing, or with None that it has started."""
        self._start_step = step
        self.update()

    def update(self) -> None:
        """Compute the state again. Call this whenever one of the facts may have changed."""
        node = self._node
        divergence = self._divergence
        status = node.replica.status()
        configuration = node.configuration()
        facts = NodeFacts(
            self._start_step,
            # `node.health` also reports corruption and leaving, but only after its next periodic check.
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
