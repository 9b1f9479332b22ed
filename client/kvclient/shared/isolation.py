"""Keeps a program under test away from the developer's real cluster. The pytest fixtures of `kvstore.testing` use this.

A fixture points the `KV_*` environment variables at its test cluster. That does not affect a client, or an address,
that the program took from the environment earlier, for example at import.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from kvclient.errors import Code, RequestRejected


@dataclass(frozen=True, eq=False)
class Isolation:
    """The endpoints of a running test cluster, and the endpoints that the environment named before it started."""

    test_endpoints: frozenset[str]
    real_endpoints: frozenset[str]


active: list[Isolation] = []


@contextmanager
def isolated(*, test_endpoints: Iterable[str], real_endpoints: Iterable[str]) -> Iterator[None]:
    """Make `require_test_cluster` raise during the block."""
    isolation = Isolation(frozenset(test_endpoints), frozenset(real_endpoints))
    active.append(isolation)
    try:
        yield
    finally:
        active.remove(isolation)


def require_test_cluster(endpoints: Sequence[str], *, read_environment_during: Sequence[Isolation] | None) -> None:
    """Raise `RequestRejected` if a test cluster is running, and the client with `endpoints` would miss it.

    Args:
        read_environment_during: The isolations that were active when the client took its endpoints from the
            environment, or None if the program passed the endpoints.
    """
    isolations = tuple(active)  # the test's thread may change the list
    if any(not isolation.test_endpoints.isdisjoint(endpoints) for isolation in isolations):
        return
    for isolation in isolations:
        is_outdated = read_environment_during is not None and isolation not in read_environment_during
        if is_outdated or not isolation.real_endpoints.isdisjoint(endpoints):
            message = (
                "this client got its endpoints before the test cluster started, so it would use another cluster, and "
                "nothing was sent; create the client inside the test, or start a ProcessCluster at the top of "
                "conftest.py instead of using the fixture"
            )
            raise RequestRejected(code=Code.FAILED_PRECONDITION, message=message, endpoint=endpoints[0])
