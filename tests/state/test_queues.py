"""The steps of job queues: limits, permissions, clocks and keys that clients have tampered with."""

from cProfile import Profile
from itertools import product
from pstats import Stats
from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest, IncrementOp, Permission, QueueOp

from kvstore.state.errors import UnknownCommand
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


def op(action, **fields) -> QueueOp:
    return QueueOp(action=action, **{"name": b"q", "token": 1, "attempts_max": 2} | fields)


def step(store, action, *others, batch=None, **fields):
    entries = [entry(txn(success=[op(action, **fields), *others]))]
    (result,) = apply_batches(
        store, CommandBatch(entries=entries, **{"version": LATEST_CLUSTER_VERSION} | (batch or {}))
    )
    return result if isinstance(result, Rejection) else result.responses[0].response_queue


def set_time(store, time_ms: int) -> None:
    apply_batches(store, CommandBatch(origin={"time_ms": time_ms, "resets_time": True}))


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
    step(store, "ENQUEUE")
    step(store, "TAKE")
    assert not step(store, "TAKE", token=2, attempts_max=1).job_id
    assert store.range(get(b"q/failed/", b"q/failed0")).count == 1
    step(store, "FINISH", put(b"done"))
    assert keys(store) == [b"done"]


def test_jobs_written_under_a_wrong_clock_keep_their_delays(store):
    set_time(store, 10**13)
    step(store, "ENQUEUE", value=b"taken")
    step(store, "TAKE", duration_ms=20)
    step(store, "ENQUEUE", op("ENQUEUE", value=b"later", duration_ms=10), value=b"now")
    for time_ms, value in ((1000, b"now"), (1010, b"later"), (1020, b"taken")):
        set_time(store, time_ms)
        results = [step(store, "TAKE", token=time_ms + n, duration_ms=99) for n in range(6)]
        assert [result.value for result in results if result.job_id] == [value]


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
    step(store, "TAKE", op("FAIL", attempts_max=1))
    step(store, "TAKE")  # and the claim expires before the third job is due
    set_time(store, 5)
    if cause == "disk":
        apply_batches(store, CommandBatch(entries=[{"disk_alarm": {"member_ids": [1]}}]))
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


def test_steps_in_an_older_log_keep_their_results(store):
    old = {"version": 0, "quota_room": {"is_overdrawn": True}}
    step(store, "ENQUEUE")
    step(store, "TAKE")
    (taken,) = store.range(get(b"q/taken/", b"q/taken0")).kvs
    run(store, put(taken.key, taken.value + bytes(10_000)))
    step(store, "RENEW", duration_ms=5, batch={"version": 0})
    assert store.range(get(b"q/taken/", b"q/taken0")).kvs[0].value == taken.value + bytes(10_000)
    step(store, "FINISH", put(b"done"), batch=old)
    assert keys(store) == [b"done"]


def test_batch_of_a_later_version_is_not_applied(store):
    with pytest.raises(UnknownCommand, match=f"needs cluster version {LATEST_CLUSTER_VERSION + 1}"):
        step(store, "ENQUEUE", batch={"version": LATEST_CLUSTER_VERSION + 1})


def test_worker_keeps_a_job_whose_entry_was_given_a_long_tail(store):
    step(store, "ENQUEUE")
    step(store, "TAKE")
    (taken,) = store.range(get(b"q/taken/", b"q/taken0")).kvs
    run(store, put(taken.key, taken.value + bytes(1 << 20)))
    size_bytes = store.size_in_use_bytes()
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
        step(store, "TAKE", op("FAIL", attempts_max=1))
        step(store, "TAKE")
        run_in_one_slot(store, put(b"q/sequence"), put(b"q/jobs/%019d" % 99), put(b"q/timers/%015d/t" % 0))
        return store, failed

    lengths, read_value = [], Keyspace.value
    monkeypatch.setattr(Keyspace, "value", lambda self, row: lengths.append(row.value_length) or read_value(self, row))
    for key, token in product(keys(prepare()[0]), (1, 2)):
        store, failed = prepare()
        run(store, put(key, store.get(key)[0] + bytes(100_000)))
        job_id = failed if action in ("RETRY", "DISCARD") else 0
        request = txn(success=[op(action, token=token, job_id=job_id, unique=b"u")])
        expected_bytes = store.cheap_read_bytes(request)
        assert finish(store.dry_run_txn_in_steps(txn(failure=[request]))) >= expected_bytes
        lengths.clear()
        run(store, request)
        assert sum(lengths) <= expected_bytes + 1000, key


@pytest.mark.parametrize(("uptime_ms", "attempts"), [(0, [1, 0, 2]), (9, [1, 2, 3])], ids=["cluster", "sole voter"])
def test_claim_that_expires_under_another_leader_is_extended_once(store, uptime_ms, attempts):
    step(store, "ENQUEUE")
    for n, attempt in enumerate(attempts, start=1):
        batch = {"origin": {"round": n, "time_ms": 10 * n, "uptime_ms": uptime_ms}}
        assert step(store, "TAKE", token=n, duration_ms=10, attempts_max=9, batch=batch).attempt == attempt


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
        step(store, "TAKE", *[op("FAIL", token=token, attempts_max=1)] * (token % 2), token=token, duration_ms=9)
    assert count_calls() < alone + 50


@pytest.mark.slow
def test_no_step_crashes_or_leaves_its_prefix_whatever_the_keys_hold(store):
    rng, taken = Random(1), 0
    junk = [b"", b"0", b"\xff", b"9" * 18, b"9" * 5000, b"0/0", b"0" * 15, b"0" * 15 + b"/" + b"9" * 19, b"../x", b"1"]
    junk += [b"attempts=999999999 token=99999999999999999999 round=1 unique=00\n", b"%019d" % 5]
    parts = [b"due/", b"taken/", b"failed/", b"holders/", b"unique/", b"timers/", b"jobs/", b"last-id", b"sequence"]
    for number in range(1200):
        key = rng.choice([*keys(store), b"q/" + rng.choice(parts) + rng.choice([b"", rng.choice(junk)])])
        run(store, rng.choice([put(key, rng.choice(junk)), delete(key)]) if number % 20 else delete(b"q/", b"q0"))
        set_time(store, rng.choice([0, 5, 5, 2**63]))
        fields = {"token": rng.choice([0, 1, 1, 2]), "job_id": rng.choice([0, 0, 5, 2**64 - 1])}
        fields |= {"duration_ms": rng.choice([0, 0, 0, 7, 2**64 - 1]), "unique": rng.choice(junk)}
        others = [op(rng.randrange(4))] * rng.randrange(2)
        taken += bool(getattr(step(store, rng.choice([0, 1, rng.randrange(9)]), *others, **fields), "attempt", 0))
        assert all(key.startswith(b"q/") for key in keys(store))
    assert taken > 10
    verify(store, rows_max=1000)
