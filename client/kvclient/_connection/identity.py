"""Remembers which cluster a client talks to, and decides whether the client may follow another. Does no I/O.

A cluster can be replaced under a running client. The client follows another cluster only if that cluster was restored
from a backup. It also refuses any cluster whose revision is lower than a revision that it has seen. Such clusters have
lost data, for example because their nodes started on empty disks. By refusing them, the client keeps the values in its
mirrors, and its fencing tokens never decrease.

etcd does not say whether it was restored, so its revision alone decides.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvclient._connection.retry import (
    Failure,
    cluster_behind_failure,
    cluster_change_failure,
    new_cluster_failure,
    to_error,
)

# The revision of a store without a write. A client that has seen only such a store has nothing to lose. It may have
# started while the nodes ran on empty disks, and must then follow the original cluster when that comes back.
_EMPTY_REVISION: Final = 1


class ClusterIdentity:
    """Tracks which cluster a client is talking to. Used only on the client's event loop.

    Attributes:
        id: The cluster id in the latest accepted response; 0 before the first one.
        revision: The highest revision in any accepted response.
        id_change_listeners: Callbacks that receive a description of each change of `id`.
    """

    def __init__(self) -> None:
        self.id = 0
        self.revision = 0
        self.id_change_listeners: set[Callable[[Failure], None]] = set()
        # A refused cluster stays refused. Other clients may raise its revision, but that brings no data back.
        self._refusals: dict[int, Failure] = {}

    def find_refusal(self, cluster_id: int, revision: int, *, endpoint: str, min_revision: int = 0) -> Failure | None:
        """Return the reason to refuse a response with this cluster id and revision, or None if it is acceptable.

        Args:
            revision: The revision in the response. 0 means unknown, as in some of etcd's responses.
            min_revision: For the response to a linearizable request, the value that `self.revision` had before the
                request was sent. Pass 0 for any other response, because a node that lags may have sent it.
        """
        if cluster_id in self._refusals:
            return replace(self._refusals[cluster_id], endpoint=endpoint)
        is_other_cluster = cluster_id != self.id
        required_revision = self.revision if is_other_cluster else min_revision
        if not cluster_id or not 0 < revision < required_revision:
            return None
        failure = cluster_behind_failure(cluster_id, revision, seen_revision=self.revision, endpoint=endpoint)
        if is_other_cluster and min_revision:
            self._refusals[cluster_id] = failure
        return failure

    def refuse_unless_own(self, cluster_id: int, *, endpoint: str) -> None:
        """Note that a cluster was not restored, so that `find_refusal` refuses it unless it is the client's own."""
        if cluster_id != self.id and self.revision > _EMPTY_REVISION:
            self._refusals[cluster_id] = new_cluster_failure(old=self.id, new=cluster_id, endpoint=endpoint)

    def record_and_check_id(self, cluster_id: int, *, endpoint: str, expected: int = 0) -> None:
        """Record the cluster id of an accepted response and notify the listeners if it changed.

        Args:
            cluster_id: The id in the response; 0 is ignored.
            endpoint: The server that responded.
            expected: The cluster that the caller's watch or lease belongs to, or 0 for any.

        Raises:
            ClusterChanged: If the response is not from the expected cluster.
        """
        if not cluster_id:
            return
        previous_id = self.id
        self.id = cluster_id
        if previous_id not in (0, cluster_id):
            for listener in list(self.id_change_listeners):
                listener(cluster_change_failure(old=previous_id, new=cluster_id, endpoint=endpoint))
        if expected not in (0, cluster_id):
            raise to_error(cluster_change_failure(old=expected, new=cluster_id, endpoint=endpoint))

    def record_revision(self, cluster_id: int, revision: int) -> None:
        """Record the revision of an accepted response, unless it comes from a cluster that the client has left."""
        if revision > self.revision and cluster_id == self.id:
            self.revision = revision
