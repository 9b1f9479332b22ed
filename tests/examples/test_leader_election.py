"""What the election example says of itself is so."""

import pytest
from kvclient import Client, KeyValue

from examples.leader_election import ELECTION, JOURNAL, check, work
from tests.examples.running import run


@pytest.mark.slow
@pytest.mark.e2e
def test_a_leader_that_dies_or_freezes_is_replaced() -> None:
    ended = run("leader_election.py")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for said in ("with SIGKILL", "with SIGSTOP", "was lost: ", "leads again"):
        assert said in ended.stdout
    assert ended.stdout.splitlines()[-1] == "done: one leader at a time, and no leader of yesterday wrote anything"


@pytest.mark.kv_cluster(nodes=1)
def test_a_leader_of_yesterday_is_refused_whatever_it_believes(kv_client: Client) -> None:
    """Here an operator takes the leadership away, and the leader has not noticed yet."""
    election = kv_client.election(ELECTION)
    with election.campaign("Ada") as ada:
        assert work(kv_client, ada, "Ada")
        kv_client.delete(ada.key)
        with election.campaign("Bob") as bob:
            assert ada.is_held
            assert not work(kv_client, ada, "Ada")
            assert work(kv_client, bob, "Bob")
    assert [line.value for line in kv_client.get_prefix(JOURNAL)] == [b"Ada", b"Bob"]


def line(token: int, author: str, *, revision: int) -> KeyValue:
    key = f"{JOURNAL}{token:08}/{revision:020}".encode()
    return KeyValue(key=key, value=author.encode(), create_revision=revision, mod_revision=revision, version=1, lease=0)


def test_the_check_of_the_journal_finds_what_must_not_be() -> None:
    good = (line(7, "Ada", revision=8), line(9, "Bob", revision=10))
    check(good)
    with pytest.raises(SystemExit, match="token 7 went on after token 9 had begun"):
        check((*good, line(7, "Ada", revision=11)))
    with pytest.raises(SystemExit, match="both b'Bob' and b'Cyd' wrote with token 9"):
        check((*good, line(9, "Cyd", revision=11)))
