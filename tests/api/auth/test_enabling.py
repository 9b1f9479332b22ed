"""Programs with certificates go on when their user is added and authentication is enabled, as they do with etcd."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import Mock

import grpc
import pytest
from kvclient import Client, KvError, PermissionDenied
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.etcd.election_pb2 import CampaignRequest, LeaderRequest
from kvproto.etcd.lock_pb2 import LockRequest
from kvproto.methods import PATHS, message_classes

from kvstore.api.method import Context, Policy
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import Authority, ensure_certificates
from tests.api.fake_replica import FakeReplica
from tests.client.etcd import etcd
from tests.state.accounts import enable_auth
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.slow

ETCD = pytest.param("etcd", marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")])


class Store:
    """A server without authentication, its administrator `root`, and the connections of the application "app"."""

    def __init__(self, endpoint: str, certs: CertsDirectory, cleanup: ExitStack) -> None:
        def connect(user: str) -> Client:
            cert, key = certs.client(user)
            return cleanup.enter_context(Client(endpoint, ca_cert=certs.ca.cert, cert=cert, key=key, timeout=WAIT_S))

        cert, key = Authority(certs.path).issue_client("app")
        self.root, self.app = connect("root"), connect("app")
        credentials = grpc.ssl_channel_credentials(certs.ca.cert.read_bytes(), key.read_bytes(), cert.read_bytes())
        self._channel = cleanup.enter_context(grpc.secure_channel(endpoint.removeprefix("https://"), credentials))
        self._cleanup = cleanup

    def start(self, name: str, request, *, token: str = "") -> tuple[Iterator, SimpleQueue]:
        """Start a call as the application. Return its responses, and a queue for more requests."""
        request_class, response_class = message_classes(name)
        requests = SimpleQueue()
        requests.put(request)
        self._cleanup.callback(requests.put, None)
        if name not in ("Watch/Watch", "Lease/LeaseKeepAlive"):
            requests.put(None)
        stub = self._channel.stream_stream(PATHS[name], request_class.SerializeToString, response_class.FromString)
        return stub(iter(requests.get, None), timeout=WAIT_S, metadata=[("token", token)] if token else []), requests

    def watch(self, key: bytes) -> tuple[Iterator, SimpleQueue]:
        responses, requests = self.start("Watch/Watch", rpc.WatchRequest(create_request={"key": key}))
        assert next(responses).created
        return responses, requests

    def add_user(self) -> None:
        self.root.auth.add_user("app", password=None)
        self.root.auth.grant_role("app", "app")


@pytest.fixture
def store(request, tmp_path: Path) -> Iterator[Store]:
    with ExitStack() as cleanup:
        if getattr(request, "param", None) == "etcd":
            certs = ensure_certificates(tmp_path, nodes=[1])
            (cert, key), root = certs.node(1), certs.client("root")
            flags = (f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={certs.ca.cert}")
            server = etcd(*flags, "--client-cert-auth", ca_cert=certs.ca.cert, cert=root.cert, key=root.key)
            store = Store(cleanup.enter_context(server).endpoint(1), certs, cleanup)
            store.root.auth.add_user("root", password=None)
            store.root.auth.grant_role("root", "root")
        else:
            cluster = cleanup.enter_context(InProcessCluster(nodes=1, secure=True))
            store = Store(cluster.endpoints[0], cluster.certs, cleanup)
            store.root.auth.disable()
        store.root.auth.add_role("app")
        store.root.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        yield store


@pytest.mark.parametrize("is_user_replaced", [False, True])
@pytest.mark.parametrize("store", ["kvstore", ETCD], indirect=True)
def test_every_open_call_goes_on(store, is_user_replaced):
    root, app = store.root, store.app
    if is_user_replaced:
        store.add_user()
    watch, watch_requests = store.watch(b"app/key")
    leases = [root.grant_lease(600).lease_id for _ in range(2)]
    renewal = rpc.LeaseKeepAliveRequest(ID=leases[0])
    renewals, renewal_requests = store.start("Lease/LeaseKeepAlive", renewal)
    assert next(renewals).TTL
    holder = app.lock("app/lock", ttl=600)
    holder.acquire()
    leadership = app.election("app/leader", ttl=600).campaign("old")
    leaders, _ = store.start("Election/Observe", LeaderRequest(name=b"app/leader"))
    assert next(leaders).kv.value == b"old"
    locked, _ = store.start("Lock/Lock", LockRequest(name=b"app/lock", lease=leases[0]))
    elected, _ = store.start("Election/Campaign", CampaignRequest(name=b"app/leader", lease=leases[1], value=b"new"))
    block_until(lambda: len(root.get("app/l", prefix=True)) == 4)
    events = app.watch("app/key")

    if is_user_replaced:
        root.auth.delete_user("app")
    store.add_user()
    root.auth.enable()

    app.put("app/key", "value")
    assert app.get("app/key").value == next(events).value == next(watch).events[0].kv.value == b"value"
    watch_requests.put(rpc.WatchRequest(create_request={"key": b"app/other"}))
    assert not next(watch).canceled
    renewal_requests.put(renewal)
    assert next(renewals).TTL
    holder.release()
    leadership.release()
    assert next(locked).key == b"app/lock/%x" % leases[0]
    assert next(elected).leader.lease == leases[1]
    assert next(leaders).kv.value == b"new"


def test_open_calls_get_only_the_permissions_of_their_user(store):
    store.app.put("secret", "old")
    watch, requests = store.watch(b"secret")
    store.add_user()
    store.root.auth.enable()
    store.root.put("secret", "new")
    assert "permission denied" in next(watch).cancel_reason
    requests.put(rpc.WatchRequest(create_request={"key": b"secret"}))
    assert "permission denied" in next(watch).cancel_reason
    for call in (lambda: store.app.put("secret", "mine"), lambda: store.app.get("secret")):
        with pytest.raises(PermissionDenied):
            call()

    store.root.auth.delete_user("app")
    with pytest.raises(grpc.RpcError, match="invalid auth token"):
        next(watch)


def test_open_calls_of_a_certificate_without_a_user_are_denied(store):
    store.app.put("app/key", "old")
    watch, _ = store.watch(b"app/key")
    store.root.auth.enable()
    with pytest.raises(grpc.RpcError, match="permission denied"):
        next(watch)
    with pytest.raises(KvError):
        store.app.put("app/key", "new")
    assert store.root.get("app/key").value == b"old"


def test_open_call_with_a_token_does_not_become_the_user_of_its_certificate(store):
    watch, _ = store.start("Watch/Watch", rpc.WatchRequest(create_request={"key": b"app/key"}), token="unknown")
    assert next(watch).created
    store.add_user()
    store.root.auth.enable()
    store.root.put("app/key", "value")
    with pytest.raises(grpc.RpcError, match="user name is empty"):
        next(watch)


def test_policy_is_checked_for_the_user_that_was_added_since_the_call_began():
    node = FakeReplica()
    node.apply_all(enable_auth())
    context = Context(caller=Mock(common_name="root"), policy=Policy.ROOT, is_user_provisional=True)
    context.check_policy(node.store.auth)
    assert context.user == "root"
