"""Job queues, whose steps are operations of a transaction.

A queue consists of ordinary keys under `NAME/`. Each job has a value and exactly one *entry*, which moves between three
lists. Numbers are padded, so the next job is the first key of a list, however many others there are.

    values/ID        the value; it is written once, so later steps add little to the database
    due/TIME/ID      the entry of a job that may be taken from that time on, in ms on the steady clock
    taken/TIME/ID    the entry of a job that a worker has; from that time on, another may take it
    failed/ID        the entry of a job that has used up its attempts
    holders/TOKEN    where the entry of the job that was taken with this token is
    unique/KEY       the id of the job in `due` that has this key
    last-id          the highest id, if ids have run ahead of the revision
    timers/TIME/...  the Unix time when a cron schedule is next due (see `kvclient.recipes.schedules`)
    periods/TIME/... the same on the steady clock, for a periodic schedule; clients maintain both
    jobs/ID          the value of a job from before cluster version 8, which gets an entry when it is taken

Time decides only when a job may be taken. Who may finish it is decided by the token alone (Clock independence).
Clients can write all of these keys, so nothing that is read from them is trusted (Total apply). A bookkeeping value
that is longer than any step writes is not even read, so a step's work is bounded by its request and the job's value.

When a claim expires, the job has used an attempt only if its worker had declared it *liable*: it was the worker's only
job, or had passed its time limit. Any other death may be the fault of another job. After two of those, or when it might
be on its last attempt, a job is a *suspect*, and goes only to a worker that will run it alone.

Steps go on at the quota, so that a backlog can drain, and so do a few small writes that come with the end of a job.
Once the store is overdrawn, those writes are refused, no job returns to `due` and no claim is extended or passed on.
That leaves one take and one finish per job, which bounds the growth.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Final

from kvproto.etcd.rpc_pb2 import QueueOp, QueueResult, RequestOp, TxnRequest

from kvstore.state.draft import Draft
from kvstore.state.errors import DuplicateKey, InvalidQueueStep, JobNotHeld, NoSpace, NotAJob
from kvstore.state.intervals import Interval
from kvstore.state.limits import (
    QUEUE_DURATION_MAX_MS,
    QUEUE_ERROR_BYTES_MAX,
    QUEUE_TEXT_BYTES_MAX,
    QUEUES_PER_CALL_MAX,
)
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.operations.base import Access, Extension, NewRow

FINISH_BYTES_MAX: Final = 4096
"""What may be written at the quota together with the end of a job."""

BOOKKEEPING_BYTES_MAX: Final = 6400
"""More than an entry with the longest unique key and error."""

PLACE: Final = re.compile(rb"(?:(?:due|taken)/\d{15}|failed|jobs)/(?!0{19})(\d{19})")
"""Matches the key of an entry without the queue's prefix. The group is the job's id."""

_TIME_MAX_MS: Final = 10**15 - 2
_ATTEMPTS_MAX: Final = 10**9 - 1
_ENTRY: Final = re.compile(rb"(attempts=\d{1,9} (?:[a-z_]{1,20}=\d{1,20} ){0,16})unique=((?:[0-9a-f]{2}){0,1024})\n")
_EXPIRED: Final = b"the worker died, was cut off or exceeded the time limit"
_SUSPECT_DEATHS: Final = 2  # one is usually a deployment or a lost machine, and running alone idles a worker
_TIME_LIMIT_MARGIN_MS: Final = 500  # lets a live worker declare the job liable before the claim ends
_PAGE_JOBS: Final = 128
_PAGE_BYTES: Final = 256 << 10
_ACTIONS: Final = frozenset(QueueOp.Action.values())
_ACTIONS_WITH_TOKEN: Final = frozenset({QueueOp.TAKE, QueueOp.RENEW, QueueOp.FINISH, QueueOp.FAIL, QueueOp.RELEASE})
_ACTIONS_THAT_DRAIN: Final = frozenset({QueueOp.TAKE, QueueOp.FINISH, QueueOp.DISCARD, QueueOp.CANCEL, QueueOp.PURGE})
_PURGEABLE: Final = frozenset({QueueOp.WAITING, QueueOp.DELAYED, QueueOp.FAILED})


class QueueRules(Extension[QueueOp, QueueResult]):
    """The rules of a queue's steps. `QueueStep` executes them."""

    def required_version(self, request: QueueOp) -> int:
        return 0

    def check(self, request: QueueOp) -> None:
        check_queue_names([request.name, *request.preferred])
        lacks_token = request.action in _ACTIONS_WITH_TOKEN and not request.token
        if request.action not in _ACTIONS or lacks_token:
            raise InvalidQueueStep(f"action {request.action} is unknown or needs a token")
        if request.action == QueueOp.PURGE and request.state not in _PURGEABLE:
            raise InvalidQueueStep("only waiting, delayed or failed jobs can be purged")
        if max(len(request.unique), len(request.place)) > QUEUE_TEXT_BYTES_MAX:
            raise InvalidQueueStep(f"a unique key or a place may have at most {QUEUE_TEXT_BYTES_MAX} bytes")
        if request.action != QueueOp.ENQUEUE and len(request.value) > QUEUE_ERROR_BYTES_MAX:
            raise InvalidQueueStep(f"an error may have at most {QUEUE_ERROR_BYTES_MAX} bytes")
        if (longest_ms := max(request.duration_ms, request.backoff_ms, request.time_limit_ms)) > QUEUE_DURATION_MAX_MS:
            raise InvalidQueueStep(f"{longest_ms} ms is more than the limit of {QUEUE_DURATION_MAX_MS}")

    def access(self, request: QueueOp) -> Access:
        start, end = _keys_under(request.name)
        others = tuple(map(_keys_under, request.preferred))
        return Access(start, end, reads=request.action != QueueOp.ENQUEUE, writes=True, other_reads=others)

    def plan(self, draft: Draft, request: QueueOp) -> QueueResult:
        return QueueStep(draft, request).plan()

    def new_rows(self, index: KeyIndex, request: QueueOp) -> list[NewRow]:
        if request.action != QueueOp.ENQUEUE:
            return []  # so that a full store can drain
        key = request.name + request.unique  # about as long as the keys of the value, the entry and the unique key
        return [NewRow(key, len(request.value)), NewRow(key, 0), NewRow(key, 0)]

    def drop_values(self, request: QueueOp) -> None:
        if request.action == QueueOp.ENQUEUE:
            request.value = b""

    def read_bytes(self, index: KeyIndex, request: QueueOp) -> int:
        if request.action in (QueueOp.ENQUEUE, QueueOp.FINISH):
            return 0
        if request.action == QueueOp.TAKE:  # which job it gets depends on the steps that are applied before it
            return index.large_values.length_bound(Interval(*_keys_under(request.name)))
        old_jobs = Interval(request.name + b"/failed/", request.name + b"/jobs0")  # see `QueueStep._is_old_job`
        page_bytes = _PAGE_BYTES if request.action in (QueueOp.PURGE, QueueOp.RETRY_ALL) else 0
        return page_bytes + index.large_values.length_bound(old_jobs)

    def returned_bytes(self, response: QueueResult) -> int:
        return len(response.value)


RULES: Final = QueueRules()


def check_queue_names(names: Sequence[bytes]) -> None:
    """Raise `InvalidQueueStep` for too many names, or a bad length. Each step repeats a name in several keys."""
    if not 0 < len(names) <= QUEUES_PER_CALL_MAX:
        raise InvalidQueueStep(f"a call must name 1 to {QUEUES_PER_CALL_MAX} queues, not {len(names)}")
    for name in names:
        if not 0 < len(name) <= QUEUE_TEXT_BYTES_MAX:
            raise InvalidQueueStep(f"the name must have 1 to {QUEUE_TEXT_BYTES_MAX} bytes, not {len(name)}")


def has_queue_step(txn: TxnRequest) -> bool:
    """Return whether any branch of a transaction has a step."""
    return any(
        each.HasField("request_queue") or (each.HasField("request_txn") and has_queue_step(each.request_txn))
        for each in (*txn.success, *txn.failure)
    )


def finishes_job(operations: Sequence[RequestOp], new_keys: Iterable[bytes]) -> bool:
    """Return whether a branch of a transaction, which adds rows with `new_keys`, finishes a job and adds none."""
    steps = [each for each in operations if each.WhichOneof("request") in ("request_queue", "request_txn")]
    if len(steps) != 1 or steps[0].request_queue.action != QueueOp.FINISH:
        return False
    return not any(PLACE.search(key[-64:]) for key in new_keys)  # such a key could be the entry of a job


def _keys_under(path: bytes) -> tuple[bytes, bytes]:
    return path + b"/", path + b"0"  # "0" is the byte after "/"


def list_range(name: bytes, part: bytes, until_ms: int = _TIME_MAX_MS) -> Interval:
    """Return the keys of one list of a queue, up to and including a time."""
    return Interval(b"%b/%b/0" % (name, part), b"%b/%b/%015d" % (name, part, until_ms + 1))


def state_ranges(name: bytes, state: int, now_ms: int, *, after: bytes = b"") -> list[Interval]:
    """Return the keys of the entries in a `QueueOp.State`, in order, from behind the place `after`."""

    def bound(part: bytes, time_ms: int) -> bytes:
        return b"%b/%b/%015d" % (name, part, time_ms)

    ranges = (
        (QueueOp.WAITING, b"due", 0, now_ms),
        (QueueOp.DELAYED, b"due", now_ms + 1, _TIME_MAX_MS),
        (QueueOp.FAILED, b"failed", 0, _TIME_MAX_MS),
        (QueueOp.WAITING, b"jobs", 0, _TIME_MAX_MS),
        (QueueOp.WAITING, b"taken", 0, now_ms),
        (QueueOp.TAKEN, b"taken", now_ms + 1, _TIME_MAX_MS),
    )
    start = b"%b/%b\0" % (name, after)
    return [
        Interval(max(start, bound(part, first_ms)), end)
        for each, part, first_ms, last_ms in ranges
        if state in (each, QueueOp.ANY) and start < (end := bound(part, last_ms + 1))
    ]


def first_waiting(index: KeyIndex, name: bytes, now_ms: int, count: int) -> list[bytes]:
    """Return the keys of up to `count` waiting jobs from each list."""
    keys = index.first_keys(list_range(name, b"due", now_ms), count)
    keys += index.first_keys(list_range(name, b"taken", now_ms), count)
    if index.get(name + b"/sequence"):  # only queues from before cluster version 8 have this key
        keys += index.first_keys(list_range(name, b"jobs"), count)
    return keys


def time_of(name: bytes, key: bytes) -> int:
    """Return the time in the key of an entry or a timer, or the end of time if it has none."""
    digits = key[len(name) :].split(b"/", 3)[2]
    return int(digits) if len(digits) == 15 and digits.isdigit() else _TIME_MAX_MS


@dataclass(slots=True)
class Job:
    """The contents of an entry: a line of `field=number` pairs, which omits defaults, and then the last error."""

    id: int
    attempts: int = 0  # that were started and not released
    deaths: int = 0  # those of them that may have been ended by another job
    token: int = 0
    due_ms: int = 0  # while it is taken: when it had become due
    is_liable: int = 0
    is_suspect: int = 0
    is_extended: int = 0  # whether the claim has been extended for an outage since the worker was last heard from
    was_released: int = 0
    attempts_max: int = 0  # this and the next two were given with the job, unless they have their defaults
    backoff_ms: int = -1
    time_limit_ms: int = 0
    unique: bytes = b""
    error: bytes = b""

    def encode(self) -> bytes:
        """Return the value of the entry."""
        numbers = [
            b"%b=%d " % (key, n) for key, (name, default) in _NUMBERS.items() if (n := getattr(self, name)) != default
        ]
        return b"attempts=%d %bunique=%b\n%b" % (
            self.attempts,
            b"".join(numbers),
            self.unique.hex().encode(),
            self.error,
        )

    def decode(self, text: bytes) -> bool:
        """Take the fields from the value of an entry. Return False if it is something else."""
        entry = _ENTRY.match(text)
        if entry is None:
            return False
        attempts, *pairs = entry[1].split()
        self.attempts = int(attempts.removeprefix(b"attempts="))
        for pair in pairs:
            key, _, number = pair.partition(b"=")
            if key in _NUMBERS:
                setattr(self, _NUMBERS[key][0], int(number))
        self.deaths = min(self.deaths, self.attempts)
        self.unique, self.error = bytes.fromhex(entry[2].decode()), text[entry.end() :]
        return True


_NUMBERS: Final = {each.name.encode(): (each.name, each.default) for each in fields(Job)[2:-2]}


class QueueStep:
    """Plans one validated `QueueOp`. A *place* is a key without the queue's prefix."""

    def __init__(self, draft: Draft, request: QueueOp) -> None:
        self._draft = draft
        self._request = request
        self._name = request.name
        self._prefix = request.name + b"/"
        self._until_ms = draft.now_ms + request.duration_ms
        self._result = QueueResult(now_ms=draft.now_ms)

    def plan(self) -> QueueResult:
        """Write the step to the draft, or raise `RequestRejected`."""
        request, result = self._request, self._result
        if self._draft.is_overdrawn and request.action not in _ACTIONS_THAT_DRAIN:
            raise NoSpace
        match request.action:
            case QueueOp.ENQUEUE:
                result.job_id = self._enqueue()
            case QueueOp.TAKE:
                self._take()
            case QueueOp.RENEW:
                self._claim(self._remove_own_job(), self._until_ms)
            case QueueOp.FINISH:
                self._finish()
            case QueueOp.FAIL:
                self._fail(self._remove_own_job())
            case QueueOp.RELEASE:
                self._release(self._remove_own_job())
            case QueueOp.RETRY:
                result.job_id = self._retry(b"failed/%019d" % request.job_id)
            case QueueOp.DISCARD:
                result.job_id = self._delete(b"failed/%019d" % request.job_id)
            case QueueOp.CANCEL:
                result.job_id = self._cancel()
            case QueueOp.PURGE:
                self._change_page(request.state, self._delete)
            case QueueOp.RETRY_ALL:
                self._change_page(QueueOp.FAILED, self._retry)
        return result

    def _enqueue(self) -> int:
        draft, unique = self._draft, self._request.unique
        twin = self._number(b"unique/" + unique) if unique else 0
        if twin and draft.has(self._value_key(twin)):
            return twin
        job_id = max(draft.keyspace.revision, self._number(b"last-id")) + 1
        while draft.has(self._value_key(job_id)):  # added by this transaction, or imported from another cluster
            job_id += 1
        if job_id > draft.keyspace.revision + 1:
            draft.set(self._prefix + b"last-id", b"%d" % job_id)
        draft.set(self._value_key(job_id), self._request.value)
        if unique:
            draft.set(self._prefix + b"unique/" + unique, b"%d" % job_id)
        request = self._request
        job = Job(job_id, attempts_max=request.attempts_max, time_limit_ms=request.time_limit_ms, unique=unique)
        if request.HasField("backoff_ms"):
            job.backoff_ms = request.backoff_ms
        self._insert(job, b"due", self._until_ms)
        return job_id

    def _take(self) -> None:
        draft, request, result = self._draft, self._request, self._result
        result.has_schedules = bool(self._first_keys(b"timers") or self._first_keys(b"periods"))
        held = self._remove_held()  # a worker that got no answer asks again with the same token
        if held and draft.is_overdrawn:
            raise NoSpace
        job = held or (None if self._find_preferred() else self._remove_next())
        if job is None:
            return
        value = draft.get(self._value_key(job.id))
        if value is None:  # a client has deleted it
            return
        draft.budget.charge_returned_value(len(value))
        limit_ms = min(job.time_limit_ms or request.time_limit_ms, QUEUE_DURATION_MAX_MS)
        claim_ms = min(request.duration_ms, limit_ms + _TIME_LIMIT_MARGIN_MS) if limit_ms else request.duration_ms
        self._claim(job, draft.now_ms + claim_ms)
        result.job_id, result.value, result.attempt = job.id, value, job.attempts
        result.failures = max(0, job.attempts - job.deaths - 1)
        result.is_redelivered = job.attempts > 1 or bool(job.was_released)
        result.is_suspect, result.time_limit_ms = bool(job.is_suspect), limit_ms
        result.backoff_ms = request.backoff_ms if job.backoff_ms < 0 else min(job.backoff_ms, QUEUE_DURATION_MAX_MS)

    def _find_preferred(self) -> bool:
        draft = self._draft
        for position, name in enumerate(self._request.preferred):
            draft.budget.charge_access(len(name))
            if first_waiting(draft.keyspace.index, name, draft.now_ms, 1):
                self._result.preferred = position
                return True
        return False

    def _claim(self, job: Job, until_ms: int) -> None:
        job.is_liable, job.is_extended = self._request.is_liable, False
        job.error = b""  # or each renewal would copy it
        self._insert(job, b"taken", until_ms)

    def _finish(self) -> None:
        """Delete the keys of a held job. Unlike `_remove_held`, this does not read the entry."""
        draft, holder = self._draft, self._holder_key(self._request.token)
        place = PLACE.fullmatch(self._read_bookkeeping(holder))
        if place is None:
            raise JobNotHeld
        entry, job_id = self._prefix + place[0], int(place[1])
        if self._request.job_id not in (0, job_id) or not draft.has(entry):
            raise JobNotHeld
        for key in entry, holder, self._value_key(job_id):
            draft.set(key, None)

    def _fail(self, job: Job) -> None:
        job.token = job.due_ms = job.is_liable = 0
        job.error = self._request.value
        may_retry = job.attempts - job.deaths < self._attempts_max(job) and not self._request.is_final
        self._insert(job, b"due" if may_retry else b"failed", self._until_ms)

    def _release(self, job: Job) -> None:
        now_ms = self._draft.now_ms
        # Normally to the back, or a job that is always released would hold up the others for ever.
        due_ms = min(job.due_ms, now_ms) if self._request.keeps_place and job.due_ms else now_ms
        job.token = job.due_ms = job.is_liable = 0
        job.attempts, job.was_released = max(0, job.attempts - 1), True
        self._insert(job, b"due", due_ms)

    def _retry(self, place: bytes) -> int:
        job = self._remove(place)
        if job is None:
            return 0
        job.attempts = job.deaths = job.token = job.due_ms = job.is_liable = 0
        job.was_released, job.error = True, b""
        self._insert(job, b"due", self._draft.now_ms)
        return job.id

    def _delete(self, place: bytes) -> int:
        job = self._remove(place)
        if job is None:
            return 0
        self._draft.set(self._value_key(job.id), None)
        return job.id

    def _cancel(self) -> int:
        key, now_ms = self._prefix + self._request.place, self._draft.now_ms
        ranges = state_ranges(self._name, QueueOp.WAITING, now_ms) + state_ranges(self._name, QueueOp.DELAYED, now_ms)
        return self._delete(self._request.place) if any(key in keys for keys in ranges) else 0

    def _change_page(self, state: int, change: Callable[[bytes], int]) -> None:
        draft, result, read_bytes = self._draft, self._result, 0
        ranges = state_ranges(self._name, state, draft.now_ms, after=self._request.place)
        keys = [key for keys in ranges for key in draft.keyspace.index.first_keys(keys, _PAGE_JOBS + 1)]
        for position, key in enumerate(keys):
            if position == _PAGE_JOBS or read_bytes > _PAGE_BYTES:
                result.has_more = True
                return
            draft.budget.charge_access(len(key))
            read_bytes += draft.value_length(key)
            result.place = key.removeprefix(self._prefix)[:QUEUE_TEXT_BYTES_MAX]
            result.count += bool(change(result.place))

    def _remove_next(self) -> Job | None:
        """Start an attempt at the job that has been due longest. To bound the work, look at only one."""
        draft = self._draft
        keys = self._first_keys(b"due", draft.now_ms)
        expired = self._first_keys(b"taken", draft.now_ms)
        if expired and not draft.is_overdrawn:
            keys = sorted(keys + expired, key=lambda key: time_of(self._name, key))
        if draft.has(self._prefix + b"sequence"):  # only queues from before cluster version 8 have this key
            keys[:0] = self._first_keys(b"jobs")
        self._result.has_more = len(keys) > 1
        if not keys:
            if expired and draft.is_overdrawn:
                raise NoSpace
            return None
        if keys[0] in draft.writes:
            raise DuplicateKey
        if not self._request.accepts_suspect and self._is_waiting_suspect(keys[0]):
            self._result.is_suspect = True
            return None
        job = self._remove(keys[0].removeprefix(self._prefix))
        if job is None:
            raise NotAJob(keys[0])
        due_ms = min(time_of(self._name, keys[0]), draft.now_ms)
        if job.token and not self._end_expired_claim(job):
            return None
        if job.is_suspect and not self._request.accepts_suspect:
            self._result.is_suspect = True
            job.token = job.due_ms = job.is_liable = 0
            self._insert(job, b"due", due_ms)
            return None
        job.token, job.due_ms = self._request.token, due_ms
        job.attempts = min(job.attempts + 1, _ATTEMPTS_MAX)
        return job

    def _end_expired_claim(self, job: Job) -> bool:
        """Decide who pays for a claim that has expired. Return whether the job may run again now."""
        draft = self._draft
        grace_end_ms = draft.resumed_ms + self._request.duration_ms
        if draft.resumed_ms and draft.now_ms < grace_end_ms and not job.is_extended:
            # The worker may have had no leader to renew its claim with. It gets more time, but only once, or frequent
            # elections would let a dead worker keep its job.
            job.is_extended = True
            self._insert(job, b"taken", grace_end_ms)
            return False
        job.error = _EXPIRED
        if not job.is_liable:
            job.deaths += 1
            job.is_suspect |= job.deaths >= _SUSPECT_DEATHS or job.attempts + 1 >= self._attempts_max(job)
            return True
        if job.is_suspect:  # it has died alone too, so the earlier deaths were its own
            job.deaths = 0
        if job.attempts - job.deaths >= self._attempts_max(job):
            self._insert(job, b"failed", 0)  # with its token, since a slow worker may yet finish it
            return False
        return True

    def _is_waiting_suspect(self, key: bytes) -> bool:
        job = Job(0)
        return job.decode(self._read_bookkeeping(key)) and bool(job.is_suspect) and not job.token

    def _attempts_max(self, job: Job) -> int:
        return job.attempts_max or self._request.attempts_max

    def _remove_own_job(self) -> Job:
        """Remove the entry of the job that the request's token holds, or raise `JobNotHeld`."""
        job = self._remove_held()
        if job is None or self._request.job_id not in (0, job.id):
            raise JobNotHeld
        return job

    def _remove_held(self) -> Job | None:
        token = self._request.token
        return self._remove(self._read_bookkeeping(self._holder_key(token)), token=token)

    def _remove(self, place: bytes, *, token: int = 0) -> Job | None:
        """Delete an entry and the keys that point to it. Return its job, or None if there is no such entry.

        `token` is that of the holder which led here, if any. It keeps the job even if the entry is oversized.
        """
        draft, key = self._draft, self._prefix + place
        match = PLACE.fullmatch(place)
        if match is None:
            return None
        is_oversized = self._is_oversized(key)
        job = Job(int(match[1]), token=token if is_oversized else 0)
        if is_oversized and not self._is_old_job(place, job.id):
            text: bytes | None = b""
        else:
            text = draft.get(key)
        if text is None:
            return None
        draft.set(key, None)
        is_entry = not is_oversized and job.decode(text)
        if not is_entry and self._is_old_job(place, job.id):
            draft.set(self._value_key(job.id), text)
            draft.set(b"%battempts/%019d" % (self._prefix, job.id), None)
        if job.token:
            draft.set(self._holder_key(job.token), None)
        if job.unique and self._number(b"unique/" + job.unique) == job.id:
            draft.set(self._prefix + b"unique/" + job.unique, None)
        return job

    def _insert(self, job: Job, part: bytes, time_ms: int) -> None:
        """Write an entry and the keys that point to it."""
        draft = self._draft
        place = b"failed/%019d" % job.id if part == b"failed" else b"%b/%015d/%019d" % (part, time_ms, job.id)
        if part == b"due" and job.unique and not self._number(b"unique/" + job.unique):
            draft.set(self._prefix + b"unique/" + job.unique, b"%d" % job.id)
        draft.set(self._prefix + place, job.encode())
        if job.token:
            draft.set(self._holder_key(job.token), place)

    def _first_keys(self, part: bytes, until_ms: int = _TIME_MAX_MS) -> list[bytes]:
        return self._draft.keyspace.index.first_keys(list_range(self._name, part, until_ms), 2)

    def _is_old_job(self, place: bytes, job_id: int) -> bool:
        """Return whether a key may be from before cluster version 8, when it held the job's value itself."""
        return place.startswith((b"jobs", b"failed")) and not self._draft.has(self._value_key(job_id))

    def _is_oversized(self, key: bytes) -> bool:
        return self._draft.value_length(key) > BOOKKEEPING_BYTES_MAX

    def _read_bookkeeping(self, key: bytes) -> bytes:
        """Return the value of a key, or empty bytes if it is absent or oversized."""
        return b"" if self._is_oversized(key) else self._draft.get(key) or b""

    def _number(self, place: bytes) -> int:
        text = self._read_bookkeeping(self._prefix + place)
        return int(text) if len(text) < 19 and text.isdigit() else 0

    def _value_key(self, job_id: int) -> bytes:
        return b"%bvalues/%019d" % (self._prefix, job_id)

    def _holder_key(self, token: int) -> bytes:
        return b"%bholders/%d" % (self._prefix, token)
