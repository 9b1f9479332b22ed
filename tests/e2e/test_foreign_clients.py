"""Programs written for etcd work unchanged: every command of etcdctl, everything of python-etcd3.

Also while the leader is killed: they talk to the nodes that stay, and hear of nothing but a short wait.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.state import wait_until
from tests.e2e.clusters import WAIT_S, leader_of

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


GO_CLIENT = Path("/usr/share/gocode/src/go.etcd.io/etcd/clientv3")

ETCDCTL = {**os.environ, "ETCDCTL_API": "3"}


class Etcdctl:
    """Runs commands against some nodes; ``said`` is what the last one printed."""

    def __init__(self, *endpoints: str) -> None:
        self._command = ["etcdctl", "--command-timeout=30s", "--endpoints", ",".join(endpoints)]

    def __call__(self, *arguments: str, text: str | None = None, fails: bool = False) -> str:
        done = subprocess.run(
            [*self._command, *arguments],
            input=text,
            capture_output=True,
            text=True,
            env=ETCDCTL,
            timeout=WAIT_S,
            check=False,
        )
        assert (done.returncode != 0) is fails, f"{' '.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stderr.splitlines()[-1] if fails else done.stdout

    @contextmanager
    def going_on(self, *arguments: str) -> Iterator[Callable[[], str]]:
        """A command that runs until it is told to stop; gives its next line."""
        with subprocess.Popen([*self._command, *arguments], stdout=subprocess.PIPE, text=True, env=ETCDCTL) as process:
            assert process.stdout is not None
            try:
                yield process.stdout.readline
            finally:
                process.terminate()


def revision_of(fields: str) -> str:
    found = re.search(r'"Revision" : (\d+)', fields)
    assert found is not None, fields
    return found[1]


def keys(etcdctl: Etcdctl) -> None:
    revision = revision_of(etcdctl("put", "a1", "1", "-w", "fields"))
    assert etcdctl("put", "a2", "2") == "OK\n"
    assert etcdctl("get", "a", "--prefix") == "a1\n1\na2\n2\n"
    assert etcdctl("txn", text='value("a1") = "1"\n\nput a1 3\n\n\n') == "SUCCESS\n\nOK\n"
    with etcdctl.going_on("watch", "a", "--prefix", f"--rev={revision}") as line:
        assert [line() for _ in range(3)] == ["PUT\n", "a1\n", "1\n"]
    assert etcdctl("del", "a", "--prefix") == "2\n"


def leases(etcdctl: Etcdctl) -> None:
    granted = etcdctl("lease", "grant", "600")
    assert granted.endswith(" granted with TTL(600s)\n")
    lease = granted.split()[1]
    etcdctl("put", "leased", "1", f"--lease={lease}")
    assert re.search(r"remaining\(\d+s\), attached keys\(\[leased\]\)", etcdctl("lease", "timetolive", lease, "--keys"))
    assert etcdctl("lease", "keep-alive", "--once", lease) == f"lease {lease} keepalived with TTL(600)\n"
    with etcdctl.going_on("lease", "keep-alive", lease) as line:
        assert line() == f"lease {lease} keepalived with TTL(600)\n"
    assert lease in etcdctl("lease", "list").splitlines()
    assert etcdctl("lease", "revoke", lease) == f"lease {lease} revoked\n"
    assert etcdctl("get", "leased") == ""
    assert etcdctl("lease", "revoke", lease, fails=True).endswith("(etcdserver: requested lease not found)")


def locks_and_elections(etcdctl: Etcdctl) -> None:
    with etcdctl.going_on("lock", "l") as line:
        held = line()
        assert held.startswith("l/")
        assert etcdctl("get", "l/", "--prefix", "--keys-only").split() == [held.strip()]
    assert etcdctl("lock", "l", "echo", "mine") == "mine\n"
    with etcdctl.going_on("elect", "e", "me") as line:
        assert line().startswith("e/")
        assert line() == "me\n"
        with etcdctl.going_on("elect", "--listen", "e") as observed:
            assert observed().startswith("e/")
            assert observed() == "me\n"


def upkeep(etcdctl: Etcdctl) -> None:
    revision = revision_of(etcdctl("put", "k", "v", "-w", "fields"))
    assert etcdctl("compaction", revision, "--physical") == f"compacted revision {revision}\n"
    assert etcdctl("compaction", revision, fails=True).endswith("required revision has been compacted")
    assert etcdctl("defrag").startswith("Finished defragmenting")
    assert etcdctl("endpoint", "health", "-w", "json").startswith("[")
    assert "3.4.0" in etcdctl("endpoint", "status")
    assert etcdctl("endpoint", "hashkv").startswith("127.0.0.1:")
    assert etcdctl("alarm", "list") == etcdctl("alarm", "disarm") == ""
    assert etcdctl("member", "list").count("started") == 3
    for change in (["add", "four", "--peer-urls=http://127.0.0.1:1"], ["remove", "1"], ["promote", "1"]):
        assert "members cannot be changed yet" in etcdctl("member", *change, fails=True)


EVERY_COMMAND = [keys, leases, locks_and_elections, upkeep]


@pytest.mark.needs("etcdctl")
def test_etcdctl(steady_cluster: LocalCluster, tmp_path: Path) -> None:
    etcdctl = Etcdctl(*steady_cluster.endpoints)
    for part in EVERY_COMMAND:
        part(etcdctl)

    snapshot = tmp_path / "snapshot.db"
    assert Etcdctl(steady_cluster.endpoint(1))("snapshot", "save", str(snapshot)) == f"Snapshot saved at {snapshot}\n"
    with etcdctl.going_on("make-mirror", "--prefix=k", "--dest-prefix=mirrored/", steady_cluster.endpoint(2)):
        wait_until(lambda: etcdctl("get", "mirrored/") == "mirrored/\nv\n", timeout_s=WAIT_S)
    successor = leader_of(steady_cluster) % 3 + 1
    assert etcdctl("move-leader", str(successor)).endswith(f"to {successor}\n")
    assert leader_of(steady_cluster) == successor


@contextmanager
def going_round(*program: str, **environment: str) -> Iterator[Callable[[], None]]:
    """Runs until the block ends; the function returns after the next whole round."""
    with subprocess.Popen(
        program,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        readline = process.stdout.readline

        def next_round() -> None:
            assert readline().strip().isdigit(), process.communicate()[1]

        yield next_round
        _, complaints = process.communicate()
        assert process.returncode == 0, complaints


def test_they_go_on_while_the_leader_is_killed(cluster: LocalCluster) -> None:
    """Who leads an election of clients, and who holds a lock, has them afterwards too."""
    leader = leader_of(cluster)
    others = [cluster.endpoint(i) for i in cluster.node_ids if i != leader]
    etcd3 = Path(__file__).with_name("everything_etcd3.py")
    with going_round(
        sys.executable, str(etcd3), others[0], PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION="python"
    ) as next_round:
        next_round()
        if shutil.which("etcdctl") is None:
            cluster.kill(leader)
        else:
            etcdctl = Etcdctl(*others)
            with etcdctl.going_on("elect", "job", "me") as elected, etcdctl.going_on("lock", "tool") as locked:
                held = {elected().strip(), locked().strip()}
                cluster.kill(leader)
                for part in (keys, leases, locks_and_elections):
                    part(etcdctl)
                assert held <= set(etcdctl("get", "", "--prefix", "--keys-only").split())
        next_round()
        next_round()


@pytest.mark.long
@pytest.mark.skipif(
    not (shutil.which("go") and GO_CLIENT.exists()),
    reason="etcd's Go client is not installed: apt-get install golang-go golang-etcd-server-dev",
)
def test_a_go_program_goes_on_while_the_leader_is_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    """It knows those that stay: a write that was on its way to the killed one would have an unknown fate."""
    leader = leader_of(cluster)
    others = [cluster.endpoint(i) for i in cluster.node_ids if i != leader]
    source, program = Path(__file__).with_name("everything_clientv3.go"), str(tmp_path / "everything")
    as_debian_has_it = {"GO111MODULE": "off", "GOPATH": str(GO_CLIENT.parents[3])}
    subprocess.run(["go", "build", "-o", program, str(source)], env={**os.environ, **as_debian_has_it}, check=True)
    with going_round(program, ",".join(others)) as next_round:
        next_round()
        cluster.kill(leader)
        next_round()
        next_round()
