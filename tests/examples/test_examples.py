"""The example programs run to completion, and their own checks detect incorrect results.

In `fibonacci`, workers race to write each term of the Fibonacci sequence. In `leader_election`, the client that wins an
election appends entries to a journal, which consists of the keys with the prefix `JOURNAL`.
"""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import ModuleType

import pytest
from kvclient import Client
from kvclient.types import KeyValue

from examples import demo, fibonacci, leader_election
from examples.leader_election import ELECTION, JOURNAL, append_entry, verify_journal
from tests.environment import DEAD_PROXY
from tests.http_client import fetch_status_and_body
from tests.virtual.threaded import InProcessCluster
from tests.waiting import block_until


def run_example(example: ModuleType, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", example.__file__, *arguments]
    environment = os.environ | DEAD_PROXY
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240, check=False)


def make_kv(key: str, value: str, revision: int) -> KeyValue:
    return KeyValue(
        key=key.encode(), value=value.encode(), create_revision=revision, mod_revision=revision, version=1, lease=0
    )


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("example", "arguments", "expected_output"),
    [
        pytest.param(demo, [], "SIGKILL", id="demo"),
        pytest.param(
            fibonacci, [], "last term: 137347080577163115432025771710279131845700275212767467264610201", id="fibonacci"
        ),
        pytest.param(leader_election, [], "was lost: ", id="leader_election"),  # the error about a leader's lease
    ],
)
def test_example_succeeds(example: ModuleType, arguments: list[str], expected_output: str) -> None:
    process = run_example(example, *arguments)
    assert process.returncode == 0, process.stdout + process.stderr
    assert expected_output in process.stdout
    assert process.stdout.splitlines()[-1].startswith("done:")


@pytest.mark.slow
def test_fibonacci_rejects_too_few_terms() -> None:
    process = run_example(fibonacci, "--terms", "19")
    assert process.returncode == 2
    assert "at least 20 terms" in process.stderr


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "partition"])
def test_fibonacci_workers_agree_after_leader_failure(
    kv_cluster: InProcessCluster, kv_client: Client, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault_injected, write_if_absent = threading.Event(), fibonacci.write_if_absent

    def delay_write(client: Client, index: int, term: fibonacci.Term) -> None:
        assert index < 30 or fault_injected.wait(120)  # Keeps the workers from finishing before the fault.
        write_if_absent(client, index, term)

    def run_worker(name: str) -> int:
        with Client(kv_cluster.endpoints, timeout=2.0) as client:
            return fibonacci.run_worker(client, name=name, terms=60)

    monkeypatch.setattr(fibonacci, "write_if_absent", delay_write)
    with ThreadPoolExecutor() as pool:
        workers = {name: pool.submit(run_worker, name) for name in ("Ada", "Bob", "Cyd")}
        fibonacci.wait_for_terms(kv_client, 20)
        leader = kv_cluster.leader()
        if fault == "kill":
            kv_cluster.kill(leader)
        else:
            kv_cluster.partition(leader, set(kv_cluster.node_ids) - {leader})
        fault_injected.set()
    kv_cluster.heal()
    counts = fibonacci.verify_sequence(kv_client.get(fibonacci.PREFIX, prefix=True, timeout=30).kvs, terms=60)
    # Each worker returns how many terms it wrote, which must match the authors recorded in the store.
    assert {name: worker.result() for name, worker in workers.items() if worker.result()} == counts


def test_fibonacci_verification_detects_errors() -> None:
    *earlier, last = (make_kv(fibonacci.term_key(i), f"{term} by Ada", 2 + i) for i, term in enumerate([0, 1, 1, 2, 3]))
    assert fibonacci.verify_sequence([*earlier, last], terms=5) == {"Ada": 5}
    for tail, message in (
        ([], "found 4 terms"),
        ([replace(last, key=fibonacci.term_key(5).encode())], "term 4 is missing"),
        ([replace(last, value=b"4 by Ada")], "expected 3"),
        ([replace(last, version=2)], "written 2 times"),
        ([replace(last, create_revision=3)], "before its predecessor"),
    ):
        with pytest.raises(SystemExit, match=message):
            fibonacci.verify_sequence(earlier + tail, terms=5)


@pytest.mark.kv_cluster(nodes=1)
def test_deposed_leader_cannot_write(kv_client: Client) -> None:
    election = kv_client.election(ELECTION, ttl=600)
    with election.campaign("Ada") as ada:
        assert append_entry(kv_client, ada, "Ada")
        kv_client.delete(ada.key)
        with election.campaign("Bob") as bob:
            assert ada.is_held  # The old leader has not noticed the deletion.
            assert not append_entry(kv_client, ada, "Ada")
            assert append_entry(kv_client, bob, "Bob")
    assert [entry.value for entry in kv_client.get(JOURNAL, prefix=True)] == [b"Ada", b"Bob"]


def test_journal_verification_detects_stale_and_shared_tokens() -> None:
    """Elected leaders write their names under `JOURNAL` + `<fencing token>/<unique suffix>`."""
    entries = [make_kv(f"{JOURNAL}7/a", "Ada", revision=8), make_kv(f"{JOURNAL}9/a", "Bob", revision=10)]
    verify_journal(entries)
    with pytest.raises(SystemExit, match="token 7 was used after token 9"):
        verify_journal([*entries, make_kv(f"{JOURNAL}7/b", "Ada", revision=11)])
    with pytest.raises(SystemExit, match="both Bob and Cyd used token 9"):
        verify_journal([*entries, make_kv(f"{JOURNAL}9/b", "Cyd", revision=11)])


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_web_application_follows_its_configuration(
    kv_cluster: InProcessCluster, kv_client: Client, monkeypatch
) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", kv_cluster.endpoint(1))
    command = [sys.executable, demo.__file__.replace("demo.py", "live_config.py"), "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            url = server.stdout.readline().split()[-1]
            assert fetch_status_and_body(url) == "200 Hello, world!\n"
            kv_client.put("shop/config/greeting", "Hej")
            block_until(lambda: fetch_status_and_body(url) == "200 Hej, world!\n")
            kv_cluster.kill(1)
            block_until(lambda: fetch_status_and_body(f"{url}/health").startswith("503"))
            assert fetch_status_and_body(url) == "200 Hej, world!\n"
            kv_cluster.restart(1)
            block_until(lambda: fetch_status_and_body(f"{url}/health").startswith("200"))
        finally:
            server.kill()
