"""Leases as their owners know them, with both clients, over everything that speaks the API."""

import time

import pytest
from kvclient import LeaseLost, NotFound

TTL_S = 2


def test_keys_live_as_long_as_the_block(client):
    with client.lease(TTL_S) as lease:
        client.put("worker", "here", lease=lease.lease_id)
        assert lease.is_held
        assert client.get("worker").lease == lease.lease_id
    assert not lease.is_held
    assert client.get("worker") is None


def test_a_lease_is_kept_alive_for_longer_than_its_time(client):
    """It would end after two seconds; the servers count from the last time that they were asked."""
    with client.lease(TTL_S) as lease:
        assert not lease.wait_until_lost(timeout=TTL_S + 0.5)
        assert client.leases.time_to_live(lease.lease_id).ttl_s > 0


def test_the_owner_is_told_that_his_lease_is_lost(client):
    """By whoever ended it: at the latest when more time is asked for."""

    def work() -> None:
        with client.lease(TTL_S) as lease:
            client.leases.revoke(lease.lease_id)
            assert lease.wait_until_lost()
            assert not lease.is_held

    with pytest.raises(LeaseLost, match="of 2 s is lost: the servers know it no more"):
        work()


@pytest.mark.needs("etcd")
def test_without_servers_a_lease_is_lost_before_they_can_end_it(connect, real_etcd):
    def work() -> None:
        with client.lease(TTL_S) as lease:
            real_etcd.kill()
            time.sleep(TTL_S)  # the last renewal was requested before the kill; oversleeping is harmless
            assert not lease.is_held
            assert lease.wait_until_lost()

    client = connect(real_etcd.endpoint)
    with pytest.raises(LeaseLost, match="nobody kept it alive in time"):
        work()


def test_the_single_calls(client):
    granted = client.leases.grant(60)
    assert granted.granted_ttl_s == 60
    client.put("a", "1", lease=granted.lease_id)
    left = client.leases.time_to_live(granted.lease_id, keys=True)
    assert (left.lease_id, left.granted_ttl_s, left.keys) == (granted.lease_id, 60, (b"a",))
    assert 0 < left.ttl_s <= 60
    assert client.leases.keep_alive(granted.lease_id) == 60
    assert client.leases.all() == (granted.lease_id,)
    assert client.leases.revoke(granted.lease_id) == 3
    assert client.get("a") is None


def test_a_lease_that_is_not_there(client):
    assert client.leases.time_to_live(7) is None
    assert client.leases.keep_alive(7) == 0
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.leases.revoke(7)
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.put("a", "1", lease=7)


def test_a_lease_lives_for_a_second_at_least(client):
    with pytest.raises(ValueError, match="at least 1 second"):
        client.lease(0)
