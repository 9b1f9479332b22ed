"""Leases and keys with a TTL against kvstore and etcd, and unit tests of the lease deadline and cancel scope."""

import time

import pytest
from kvclient import LeaseLost, NotFound

TTL_S = 2


def test_keys_are_deleted_when_the_block_exits(client):
    with client.lease(TTL_S) as lease:
        client.put("worker", "here", lease=lease.lease_id)
        assert lease.is_held
        assert client.get("worker").lease == lease.lease_id
    assert not lease.is_held
    assert client.get("worker") is None


def test_keep_alive_outlasts_the_ttl(client):
    with client.lease(TTL_S) as lease:
        assert not lease.wait_until_lost(timeout=TTL_S + 0.5)
        assert client.leases.time_to_live(lease.lease_id).ttl_s > 0


def test_revoked_lease_raises_lease_lost(client):

    def work() -> None:
        with client.lease(TTL_S) as lease:
            client.leases.revoke(lease.lease_id)
            assert lease.wait_until_lost()
            assert not lease.is_held

    with pytest.raises(LeaseLost, match="was lost: expired or revoked"):
        work()


@pytest.mark.needs("etcd")
def test_lease_expires_locally_when_server_is_down(connect, real_etcd):
    def work() -> None:
        with client.lease(TTL_S) as lease:
            real_etcd.kill()
            time.sleep(TTL_S)  # the last renewal was requested before the kill; oversleeping is harmless
            assert not lease.is_held
            assert lease.wait_until_lost()

    client = connect(real_etcd.endpoint)
    with pytest.raises(LeaseLost, match="keep-alive failed"):
        work()


def test_low_level_lease_calls(client):
    lease = client.leases.grant(60)
    assert lease.granted_ttl_s == 60
    client.put("a", "1", lease=lease.lease_id)
    status = client.leases.time_to_live(lease.lease_id, keys=True)
    assert (status.lease_id, status.granted_ttl_s, status.keys) == (lease.lease_id, 60, (b"a",))
    assert 0 < status.ttl_s <= 60
    assert client.leases.keep_alive(lease.lease_id) == 60
    assert client.leases.all() == (lease.lease_id,)
    assert client.leases.revoke(lease.lease_id) == 3
    assert client.get("a") is None


def test_unknown_lease(client):
    assert client.leases.time_to_live(7) is None
    assert client.leases.keep_alive(7) == 0
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.leases.revoke(7)
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.put("a", "1", lease=7)


def test_ttl_must_be_positive(client):
    with pytest.raises(ValueError, match="at least 1 second"):
        client.lease(0)
