"""Both clients go to the leader, whose sessions answer soonest, and stay where they are where that leads nowhere."""

from kvproto.session_pb2 import ServerBatch

from tests.client.servers import WAIT_S, unused_endpoint
from tests.client.session.stream_servers import Store, stream_server, wait_for


def leader_at(endpoint: str) -> ServerBatch:
    return ServerBatch(leader={"node_id": 2, "client_urls": [f"http://{endpoint}"]})


def leader_here() -> ServerBatch:
    return ServerBatch(leader={"node_id": 2, "is_this_node": True})


def test_client_switches_to_the_leader(connect):
    store, here = Store(), leader_here()
    with (
        stream_server(store, first=here) as leader,
        stream_server(store, first=leader_at(leader.endpoint)) as follower,
    ):
        client = connect(follower.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        wait_for(leader, lambda: leader.streams == 1)
        wait_for(follower, lambda: follower.streams == 0)
        client.put("a", "2")
        assert leader.opens == [1], "the session is resumed"
        assert leader.writes[-1] == (1, 2)
        assert store.applied == 2


def test_client_follows_leader_change(connect):
    store = Store()
    with stream_server(store, first=leader_here()) as first, stream_server(store, first=leader_here()) as other:
        client = connect(first.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        first.push(leader_at(other.endpoint))
        wait_for(first, lambda: first.streams == 0)
        client.put("a", "2")
        assert (first.writes, other.writes) == ([(1, 1)], [(1, 2)])


def test_client_stays_when_leader_is_unreachable(connect):
    with unused_endpoint() as unreachable, stream_server(first=leader_at(unreachable)) as follower:
        client = connect(follower.endpoint, timeout=WAIT_S)
        for _ in range(5):
            client.put("a", "1")
            follower.push(leader_at(unreachable))
        assert (follower.opens, follower.store.applied) == ([0], 5)


def test_wrong_leader_hint_is_tried_once(connect):
    store = Store()
    with stream_server(store) as other, stream_server(store, first=leader_at(other.endpoint)) as follower:
        client = connect(follower.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        wait_for(other, lambda: bool(other.opens))
        wait_for(other, lambda: other.streams == 0)
        for _ in range(3):
            client.put("a", "1")
            follower.push(leader_at(other.endpoint))
        assert (len(other.opens), other.writes, follower.streams) == (1, [], 1)
