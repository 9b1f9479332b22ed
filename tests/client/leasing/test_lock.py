"""Locks and elections as their holders know them, with both clients, over everything that speaks the API."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client, LeaseLost, NotAcquired

from tests.waiting import until_blocking

ETCDCTL = shutil.which("etcdctl")


def waiters(client, name: str) -> int:
    """How many stand in the queue, the holder included."""
    return client.get_prefix(f"{name}/", count_only=True).count


def test_a_lock_is_held_by_one_at_a_time_and_tokens_grow(client, store):
    inside, tokens = [], []

    def work(number: int) -> None:
        with Client(store) as mine, mine.lock("job") as lock:
            inside.append(number)
            assert inside == [number], "nobody else is in here"
            assert lock.is_held
            tokens.append(lock.fencing_token)
            inside.remove(number)

    with client.lock("job") as lock, ThreadPoolExecutor(4) as pool:
        tokens.append(lock.fencing_token)
        workers = [pool.submit(work, number) for number in range(4)]
        until_blocking(lambda: waiters(client, "job") == 5)
        assert len(tokens) == 1
        lock.release()
        for worker in workers:
            worker.result()
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 5
    assert waiters(client, "job") == 0
    assert client.leases.all() == ()


def test_the_token_is_the_revision_that_made_the_locks_key(client):
    with client.lock("job") as lock:
        assert client.get(lock.key).create_revision == lock.fencing_token
        assert lock.key == b"job/%x" % lock.lease_id
    assert client.get(lock.key) is None


def test_who_does_not_want_to_wait_any_longer_leaves_the_queue(client):
    with client.lock("job") as lock:
        with pytest.raises(NotAcquired, match=rf"job: after 0.1 s it is held, or waited for, by {lock.key.decode()}"):
            client.lock("job", wait=0.1).__enter__()
        assert waiters(client, "job") == 1
    with client.lock("job", wait=0.0):
        pass


def test_other_locks_are_other_locks(client):
    """Also one whose name begins alike."""
    with client.lock("job"), client.lock("job2", wait=0.0), client.lock("jo", wait=0.0):
        pass
    with pytest.raises(ValueError, match="a lock needs a name"):
        client.lock("")


def test_a_lock_whose_key_is_deleted_while_one_waits_is_not_had(client, store):
    def wait() -> None:
        with Client(store) as mine, mine.lock("job"):
            pytest.fail("never")

    with client.lock("job"), ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait)
        until_blocking(lambda: waiters(client, "job") == 2)
        last = max(client.get_prefix("job/"), key=lambda kv: kv.create_revision)
        client.delete_prefix("job/")
        with pytest.raises(LeaseLost, match=f"job: {last.key.decode()} was deleted"):
            waiting.result()


@pytest.mark.needs("etcdctl")
def test_etcdctl_stands_in_the_same_queue(client, store):
    command = [str(ETCDCTL), f"--endpoints={store}", "lock", "job", "echo", "etcdctl has it"]
    with client.lock("job"):
        other = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        until_blocking(lambda: waiters(client, "job") == 2)
        with pytest.raises(NotAcquired):
            client.lock("job", wait=0.1).__enter__()
        assert other.poll() is None
    out, _ = other.communicate(timeout=20)
    assert out == "etcdctl has it\n"
    with client.lock("job", wait=20.0):
        pass


def test_an_election_has_one_leader_whom_everybody_sees(client, store):
    election = client.election("scheduler")
    leaders = election.observe()
    assert next(leaders) is None
    with election.campaign("ada") as ada:
        assert next(leaders).value == b"ada"
        assert election.leader().value == b"ada"
        with pytest.raises(NotAcquired):
            election.campaign("grace", wait=0.1).__enter__()
        ada.proclaim("ada, at work")
        assert next(leaders).value == b"ada, at work"
        assert election.leader().create_revision == ada.fencing_token
    assert next(leaders) is None
    leaders.close()
    assert list(leaders) == []


def test_who_leads_no_more_proclaims_nothing(client):
    with client.election("scheduler").campaign("ada") as ada:
        client.delete(ada.key)
        with pytest.raises(LeaseLost):
            ada.proclaim("still here")
