"""The steps of job queues: limits, permissions, clocks and keys that clients have tampered with."""

from cProfile import Profile
from itertools import product
from pstats import Stats
from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest, IncrementOp, Permission, QueueOp

from kvstore.state.errors import ObsoleteCommand, UnknownCommand
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.permissions import Permissions
from kvstore.state.results import Rejection
from kvstore.state.resumable import finish
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.state.helpers import (
    apply_batches,
    collect_garbage,
    compact,
    crash_and_reopen,
    delete,
    entry,
    get,
    new_store,
    put,
    run,
    run_in_one_slot,
    txn,
    verify,
)

NOW_MS = 1_800_000_000_000


def op(action, **fields) -> QueueOp:
    return QueueOp(action=action, **{"name": b"q", "token": 1, "attempts_max": 2, "is_liable": True} | fields)


def step(store, action, *others, batch=None, **fields):
    entries = [entry(txn(success=[op(action, **fields), *others]))]
    (result,) = apply_batches(
        store, CommandBatch(entries=entries, **{"version": LATEST_CLUSTER_VERSION} | (batch or {}))
    )
    return result if isinstance(result, Rejection) else result.responses[0].response_queue


def set_time(store, time_ms: int) -> None:
    apply_batches(store, CommandBatch(origin={"steady_ms": time_ms}, version=LATEST_CLUSTER_VERSION))


def keys(store) -> list[bytes]:
    return [kv.key for kv in store.range(get(b"\0", b"\0")).kvs]


def test_repeated_take_gets_the_same_job_after_a_restart_and_compaction(store):
    first = step(store, "ENQUEUE", op("ENQUEUE"), value=b"a").job_id
    step(store, "TAKE", duration_ms=10)
    run(store, compact(store.revision))
    collect_garbage(store)
    again = step(crash_and_reopen(store), "TAKE", duration_ms=10)
    assert (again.job_id, again.value, again.attempt) == (first, b"a", 1)


def test_ids_are_not_reused_after_many_jobs_in_one_revision(store):
    response = run(store, txn(success=[*[op("ENQUEUE", duration_ms=9)] * 9, op("ENQUEUE")]))
    ids = [each.response_queue.job_id for each in response.responses]
    assert step(store, "TAKE").job_id == ids[-1]
    step(store, "FINISH")
    ids.append(step(store, "ENQUEUE").job_id)
    assert ids == sorted(set(ids))


def test_slow_worker_may_finish_a_job_that_was_set_aside(store):
    step(store, "ENQUEUE", attempts_max=1)
    step(store, "TAKE")
    assert not step(store, "TAKE", token=2).job_id
    assert store.range(get(b"q/failed/", b"q/failed0")).count == 1
    step(store, "FINISH", put(b"done"))
    assert keys(store) == [b"done"]


@pytest.mark.parametrize(
    ("second", "elapsed_ms"),
    [
        pytest.param({"steady_ms": NOW_MS + 7, "time_ms": NOW_MS + 10**9}, 7, id="the leader's reading"),
        pytest.param({"steady_ms": NOW_MS - 7}, 0, id="a leader that is behind"),
        pytest.param({"time_ms": NOW_MS + 10**9, "uptime_ms": 57, "boot_id": 1}, 7, id="the same boot"),
        pytest.param({"time_ms": NOW_MS + 9, "uptime_ms": 57, "boot_id": 2}, 9, id="another boot"),
        pytest.param({"time_ms": 9, "uptime_ms": 57, "boot_id": 2}, 0, id="an unset clock"),
    ],
)
def test_steady_clock_goes_on_across_a_restart_by_the_best_measure(store, second, elapsed_ms):
    assert step(store, "TAKE", batch={"origin": {"time_ms": NOW_MS, "uptime_ms": 50, "boot_id": 1}}).now_ms == NOW_MS
    store.commit_to_sqlite()
    assert step(crash_and_reopen(store), "TAKE", batch={"origin": second}).now_ms == NOW_MS + elapsed_ms


def test_setting_an_unset_clock_is_not_taken_for_downtime(store):
    step(store, "ENQUEUE", duration_ms=1000, batch={"origin": {"time_ms": 5}})
    assert not step(store, "TAKE", batch={"origin": {"time_ms": NOW_MS}}).job_id


def test_preferring_a_queue_needs_permission_to_read_it():
    request, own = txn(success=[op("TAKE", preferred=[b"r"])]), (b"q/", b"q0", Permission.READWRITE)
    assert not Permissions([own]).allows(request)
    assert Permissions([own, (b"r/", b"r0", Permission.READ)]).allows(request)


def test_suspect_waits_first_in_line_for_a_worker_that_runs_it_alone(store):
    suspect = step(store, "ENQUEUE", attempts_max=9).job_id
    set_time(store, 1)
    assert [step(store, "TAKE", token=n, is_liable=False).attempt for n in (1, 2, 3)] == [1, 2, 0]
    set_time(store, 2)
    step(store, "ENQUEUE", duration_ms=1)
    revision, refused = store.revision, step(store, "TAKE", token=4)
    assert (refused.job_id, refused.is_suspect, store.revision) == (0, True, revision)
    taken = step(store, "TAKE", token=5, accepts_suspect=True)
    assert (taken.job_id, taken.attempt, taken.failures) == (suspect, 3, 0)
    assert step(store, "TAKE", token=6, accepts_suspect=True).failures == 3  # it has now died alone


@pytest.mark.parametrize("kind", [Permission.READ, Permission.WRITE, Permission.READWRITE])
def test_only_adding_a_job_works_without_read_permission(kind):
    for action in QueueOp.Action.keys():  # noqa: SIM118 - not a dictionary
        request = txn(success=[op(action)])
        is_allowed = kind == Permission.READWRITE or (kind, action) == (Permission.WRITE, "ENQUEUE")
        assert Permissions([(b"q/", b"q0", kind)]).allows(request) == is_allowed
        assert not Permissions([(b"q/", b"q/v", kind)]).allows(request)


@pytest.mark.parametrize(
    "other",
    [
        put(b"k", bytes(5000)),
        op("ENQUEUE"),
        txn(success=[op("ENQUEUE")]),
        put(b"r/due/%015d/%019d" % (0, 1)),
        IncrementOp(key=b"q/jobs/%019d" % 1),
    ],
)
def test_finishing_is_no_way_around_the_quota(store, other):
    step(store, "ENQUEUE")
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE))
    assert step(store, "TAKE").job_id
    assert "space exceeded" in step(store, "FINISH", other).message


@pytest.mark.parametrize("cause", ["quota", "disk"])
def test_overdrawn_store_allows_only_the_steps_that_drain_a_queue(store, cause):
    failed = step(store, "ENQUEUE", op("ENQUEUE"), op("ENQUEUE", duration_ms=5)).job_id
    step(store, "TAKE", op("FAIL", is_final=True))
    step(store, "TAKE")  # and the claim expires before the third job is due
    set_time(store, 5)
    if cause == "disk":
        apply_batches(
            store, CommandBatch(entries=[{"disk_alarm": {"member_ids": [1]}}], version=LATEST_CLUSTER_VERSION)
        )
    full = {"quota_room": {"is_overdrawn": cause == "quota"}}
    for action in ("TAKE", "RENEW", "FAIL", "RELEASE", "RETRY"):
        assert isinstance(step(store, action, batch=full), Rejection)
    assert step(store, "TAKE", token=2, batch=full).attempt == 1
    assert "space exceeded" in step(store, "TAKE", token=3, batch=full).message
    step(store, "DISCARD", job_id=failed, batch=full)
    for token in (1, 2):
        assert "space exceeded" in step(store, "FINISH", put(b"done"), token=token, batch=full).message
        step(store, "FINISH", token=token, batch=full)
    assert keys(store) == [b"q/last-id"]


@pytest.mark.parametrize("name_bytes", [100, 1024])
@pytest.mark.parametrize(("writer", "factor"), [("steps", 3), ("puts", 8)])
def test_draining_adds_a_bounded_multiple_of_what_the_jobs_occupy(store, name_bytes, writer, factor):
    """With the two quotas at which the store is overdrawn, this gives the documented bounds."""
    name, empty_bytes = b"q" * name_bytes, store.size_in_use_bytes()
    run(store, put(name + b"/sequence"))
    for job_id in range(1, 101):
        if writer == "steps":
            step(store, "ENQUEUE", name=name)
        else:  # the fewest bytes that make a job
            run(store, put(name + b"/jobs/%019d" % job_id))
    full_bytes = store.size_in_use_bytes()
    for token in range(2**63, 2**63 + 100):
        assert step(store, "TAKE", name=name, token=token).job_id
        step(store, "FINISH", name=name, token=token)
    assert store.size_in_use_bytes() - full_bytes < factor * (full_bytes - empty_bytes)


def test_overdrawn_store_does_not_copy_the_error_of_a_job_again(store):
    step(store, "ENQUEUE")
    step(store, "TAKE", op("FAIL", value=bytes(1024)))
    assert step(store, "TAKE", batch={"quota_room": {"is_overdrawn": True}}).attempt == 2
    assert len(store.range(get(b"q/taken/", b"q/taken0")).kvs[0].value) < 100


@pytest.mark.parametrize("request_", [txn(success=[op("ENQUEUE")]), txn(failure=[txn(failure=[op(99)])])])
def test_step_in_an_older_log_is_refused_and_not_applied_differently(store, request_):
    with pytest.raises(ObsoleteCommand, match="--to 1,"):
        apply_batches(store, CommandBatch(entries=[entry(request_)], version=10))
    assert store.revision == 1


def test_batch_of_a_later_version_is_not_applied(store):
    with pytest.raises(UnknownCommand, match=f"needs cluster version {LATEST_CLUSTER_VERSION + 1}"):
        step(store, "ENQUEUE", batch={"version": LATEST_CLUSTER_VERSION + 1})


@pytest.mark.parametrize("is_released", [False, True])
def test_worker_keeps_a_job_whose_entry_was_given_a_long_tail(store, is_released):
    step(store, "ENQUEUE")
    step(store, "TAKE")
    (taken,) = store.range(get(b"q/taken/", b"q/taken0")).kvs
    run(store, put(taken.key, taken.value + bytes(1 << 20)))
    size_bytes = store.size_in_use_bytes()
    if is_released:
        step(store, "RELEASE")
        assert step(store, "TAKE").job_id
    for duration_ms in range(300):
        assert not isinstance(step(store, "RENEW", duration_ms=duration_ms), Rejection)
    assert store.size_in_use_bytes() - size_bytes < 1 << 19
    step(store, "FINISH")
    assert keys(store) == []


@pytest.mark.parametrize("action", QueueOp.Action.keys())
def test_step_reads_no_more_than_the_node_expects_whichever_key_is_large(action, monkeypatch):
    """The write window and the memory limit rely on the estimate. A step that is rejected afterwards reads as much."""

    def prepare():
        store = new_store()
        failed = step(store, "ENQUEUE", op("ENQUEUE"), op("ENQUEUE", unique=b"u"), op("ENQUEUE")).job_id
        step(store, "TAKE", op("FAIL", is_final=True))
        step(store, "TAKE")
        run_in_one_slot(store, put(b"q/sequence"), put(b"q/jobs/%019d" % 99), put(b"q/timers/%015d/t" % 0))
        return store, failed

    lengths, read_value = [], Keyspace.value
    monkeypatch.setattr(Keyspace, "value", lambda self, row: lengths.append(row.value_length) or read_value(self, row))
    for key, token in product(keys(prepare()[0]), (1, 2)):
        store, failed = prepare()
        run(store, put(key, store.get(key)[0] + bytes(100_000)))
        job_id = failed if action in ("RETRY", "DISCARD") else 0
        request = txn(success=[op(action, token=token, job_id=job_id, unique=b"u", state="WAITING")])
        expected_bytes = store.cheap_read_bytes(request)
        assert finish(store.dry_run_txn_in_steps(txn(failure=[request])))[1] >= expected_bytes
        lengths.clear()
        run(store, request)
        assert sum(lengths) <= expected_bytes + 1000, key


@pytest.mark.parametrize(("since_outage_ms", "attempts"), [(1, [1, 0, 2]), (11, [1, 2, 3]), (0, [1, 2, 3])])
def test_claim_that_expires_soon_after_an_outage_is_extended_once(store, since_outage_ms, attempts):
    step(store, "ENQUEUE", attempts_max=9)
    for n, attempt in enumerate(attempts, start=1):
        batch = {"origin": {"steady_ms": 100 * n, "since_outage_ms": since_outage_ms}}
        assert step(store, "TAKE", token=n, duration_ms=10, batch=batch).attempt == attempt


def test_values_that_takes_return_are_limited(store):
    step(store, "ENQUEUE", value=bytes(1 << 20))
    assert "too expensive" in step(store, "TAKE", *[op("TAKE")] * 17).message
    assert "too expensive" in run_in_one_slot(store, *[txn(success=[op("TAKE")])] * 66)[-1].message
    assert "too expensive" in step(store, "ENQUEUE", *[get(b"r/", b"r0")] * 17, name=b"r", value=bytes(1 << 20)).message


def test_work_of_a_take_does_not_depend_on_the_other_jobs(store):
    def count_calls() -> int:
        step(store, "ENQUEUE")
        with Profile() as profile:
            assert step(store, "TAKE").job_id
        step(store, "FINISH")
        return Stats(profile).total_calls

    alone = count_calls()
    for token in range(2, 200):
        step(store, "ENQUEUE", op("ENQUEUE", duration_ms=9))
        step(store, "TAKE", *[op("FAIL", token=token, is_final=True)] * (token % 2), token=token, duration_ms=9)
    assert count_calls() < alone + 50


@pytest.mark.slow
def test_no_step_crashes_or_leaves_its_prefix_whatever_the_keys_hold(store):
    rng, taken = Random(1), 0
    junk = [b"", b"0", b"\xff", b"9" * 18, b"9" * 5000, b"0/0", b"0" * 15, b"0" * 15 + b"/" + b"9" * 19, b"../x", b"1"]
    junk += [b"attempts=999999999 token=99999999999999999999 round=1 unique=00\n", b"%019d" % 5]
    numbers = (b"deaths", b"due_ms", b"is_suspect", b"attempts_max", b"backoff_ms", b"time_limit_ms", b"id", b"error")
    junk += [b"attempts=1 %bunique=\n" % b"".join(b"%b=%b " % (name, b"9" * 20) for name in numbers)]
    parts = [b"due/", b"taken/", b"failed/", b"holders/", b"unique/", b"timers/", b"jobs/", b"last-id", b"sequence"]
    for number in range(1200):
        key = rng.choice([*keys(store), b"q/" + rng.choice(parts) + rng.choice([b"", rng.choice(junk)])])
        run(store, rng.choice([put(key, rng.choice(junk)), delete(key)]) if number % 20 else delete(b"q/", b"q0"))
        set_time(store, 2**63 if number > 1000 else number // 3)
        fields = {"token": rng.choice([0, 1, 1, 2]), "job_id": rng.choice([0, 0, 5, 2**64 - 1])}
        fields |= {"duration_ms": rng.choice([0, 0, 0, 7, 2**64 - 1]), "unique": rng.choice(junk)}
        fields |= {"state": rng.randrange(6), "place": rng.choice([b"", rng.choice(junk), key[2:]])}
        fields |= {name: rng.random() < 0.5 for name in ("is_liable", "accepts_suspect", "keeps_place")}
        others = [op(rng.randrange(4))] * rng.randrange(2)
        taken += bool(getattr(step(store, rng.choice([0, 1, rng.randrange(12)]), *others, **fields), "attempt", 0))
        assert all(key.startswith(b"q/") for key in keys(store))
    assert taken > 10
    verify(store, rows_max=1000)
