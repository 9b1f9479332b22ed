"""Job queues, whose steps are operations of a transaction.

A queue consists of ordinary keys under `NAME/`. Each job has a value and exactly one *entry*, which moves between three
lists. Numbers are padded, so the next job is the first key of a list, however many others there are.

    values/ID        the value; it is written once, so later steps add little to the database
    due/TIME/ID      the entry of a job that may be taken from that Unix time on, in milliseconds
    taken/TIME/ID    the entry of a job that a worker has; from that time on, another may take it
    failed/ID        the entry of a job that has used up its attempts
    holders/TOKEN    where the entry of the job that was taken with this token is
    unique/KEY       the id of the job in `due` that has this key
    last-id          the highest id, if ids have run ahead of the revision
    timers/TIME/...  when a schedule is next due; clients maintain these (see `kvclient.recipes.schedules`)
    jobs/ID          the value of a job from before cluster version 8, which gets an entry when it is taken

Time decides only when a job may be taken. Who may finish it is decided by the token alone (Clock independence).
Clients can write all of these keys, so nothing that is read from them is trusted (Total apply). A bookkeeping value
that is longer than any step writes is not even read, so a step's work is bounded by its request and the job's value.

Steps go on at the quota, so that a backlog can drain, and so do a few small writes that come with the end of a job.
Once the store is overdrawn, those writes are refused, no job returns to `due` and no claim is extended or passed on.
That leaves one take and one finish per job, which bounds the growth.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from kvproto.etcd.rpc_pb2 import QueueOp, QueueResult, RequestOp

from kvstore.state.draft import Draft
from kvstore.state.errors import DuplicateKey, InvalidQueueStep, JobNotHeld, NoSpace, NotAJob
from kvstore.state.intervals import Interval
from kvstore.state.limits import QUEUE_DURATION_MAX_MS, QUEUE_TEXT_BYTES_MAX
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.operations.base import Access, Extension, NewRow
from kvstore.system.versions import BOUNDED_QUEUES_VERSION

TIMED_LISTS: Final = (b"due", b"taken", b"timers")

FINISH_BYTES_MAX: Final = 4096
"""What may be written at the quota together with the end of a job."""

_BOOKKEEPING_BYTES_MAX: Final = 4096  # more than an entry with the longest unique key and error
_TIME_MAX_MS: Final = 10**15 - 2
_PLACE: Final = re.compile(rb"(?:(?:due|taken)/\d{15}|failed|jobs)/(?!0{19})(\d{19})")
_ENTRY: Final = re.compile(rb"attempts=(\d{1,9}) token=(\d{1,20}) round=(\d{1,20}) unique=((?:[0-9a-f]{2}){0,1024})\n")
_EXPIRED: Final = b"the worker died, was cut off or exceeded the time limit"
_ACTIONS: Final = frozenset(QueueOp.Action.values())
_ACTIONS_WITH_TOKEN: Final = frozenset({QueueOp.TAKE, QueueOp.RENEW, QueueOp.FINISH, QueueOp.FAIL, QueueOp.RELEASE})
_ACTIONS_THAT_DRAIN: Final = frozenset({QueueOp.TAKE, QueueOp.FINISH, QueueOp.DISCARD})


class QueueRules(Extension[QueueOp, QueueResult]):
    """The rules of a queue's steps. `QueueStep` executes them."""

    def check(self, request: QueueOp) -> None:
        check_queue_name(request.name)
        lacks_token = request.action in _ACTIONS_WITH_TOKEN and not request.token
        if request.action not in _ACTIONS or lacks_token:
            raise InvalidQueueStep(f"action {request.action} is unknown or needs a token")
        error = b"" if request.action == QueueOp.ENQUEUE else request.value
        if max(len(request.unique), len(error)) > QUEUE_TEXT_BYTES_MAX:
            raise InvalidQueueStep(f"a unique key or an error may have at most {QUEUE_TEXT_BYTES_MAX} bytes")
        if request.duration_ms > QUEUE_DURATION_MAX_MS:
            raise InvalidQueueStep(f"{request.duration_ms} ms is more than the limit of {QUEUE_DURATION_MAX_MS}")

    def access(self, request: QueueOp) -> Access:
        start, end = _keys_under(request.name)
        return Access(start, end, reads=request.action != QueueOp.ENQUEUE, writes=True)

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
        return index.large_values.length_bound(old_jobs)

    def returned_bytes(self, response: QueueResult) -> int:
        return len(response.value)


RULES: Final = QueueRules()


def check_queue_name(name: bytes) -> None:
    """Raise `InvalidQueueStep` unless a name, which each step repeats in several keys, has a permitted length."""
    if not 0 < len(name) <= QUEUE_TEXT_BYTES_MAX:
        raise InvalidQueueStep(f"the name must have 1 to {QUEUE_TEXT_BYTES_MAX} bytes, not {len(name)}")


def finishes_job(operations: Sequence[RequestOp], new_keys: Iterable[bytes]) -> bool:
    """Return whether a branch of a transaction, which adds rows with `new_keys`, finishes a job and adds none."""
    steps = [each for each in operations if each.WhichOneof("request") in ("request_queue", "request_txn")]
    if len(steps) != 1 or steps[0].request_queue.action != QueueOp.FINISH:
        return False
    return not any(_PLACE.search(key[-64:]) for key in new_keys)  # such a key could be the entry of a job


def _keys_under(path: bytes) -> tuple[bytes, bytes]:
    return path + b"/", path + b"0"  # "0" is the byte after "/"


def list_range(name: bytes, part: bytes, until_ms: int = _TIME_MAX_MS) -> Interval:
    """Return the keys of one list of a queue, up to and including a time."""
    return Interval(b"%b/%b/0" % (name, part), b"%b/%b/%015d" % (name, part, until_ms + 1))


def time_of(name: bytes, key: bytes) -> int:
    """Return the time in a key of one of the `TIMED_LISTS`, or the end of time if it is malformed."""
    digits = key[len(name) :].split(b"/", 3)[2]
    return int(digits) if len(digits) == 15 and digits.isdigit() else _TIME_MAX_MS


@dataclass(slots=True)
class _Job:
    id: int
    attempts: int = 0
    token: int = 0
    round: int = 0  # `Draft.round` when the worker was last heard from
    unique: bytes = b""
    error: bytes = b""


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
        if self._draft.is_overdrawn and self._request.action not in _ACTIONS_THAT_DRAIN:
            raise NoSpace
        match self._request.action:
            case QueueOp.ENQUEUE:
                self._result.job_id = self._enqueue()
            case QueueOp.TAKE:
                self._take()
            case QueueOp.RENEW:
                self._renew(self._remove_own_job())
            case QueueOp.FINISH:
                self._finish()
            case QueueOp.FAIL:
                self._fail(self._remove_own_job())
            case QueueOp.RELEASE:
                self._release(self._remove_own_job())
            case QueueOp.RETRY:
                self._retry()
            case QueueOp.DISCARD:
                self._discard()
        return self._result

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
        self._insert(_Job(job_id, unique=unique), b"due", self._until_ms)
        return job_id

    def _take(self) -> None:
        draft, result = self._draft, self._result
        for timer in self._first_keys(b"timers", _TIME_MAX_MS)[:1]:
            result.next_timer_ms = time_of(self._name, timer)
        held = self._remove_held()  # a worker that got no answer asks again with the same token
        if held and draft.is_overdrawn:
            raise NoSpace
        job = held or self._remove_next()
        if job is None:
            return
        value = draft.get(self._value_key(job.id))
        if value is None:  # deleting its value cancels a job
            return
        draft.budget.charge_returned_value(len(value))
        job.round = draft.round
        self._insert(job, b"taken", self._until_ms)
        result.job_id, result.value, result.attempt = job.id, value, job.attempts

    def _renew(self, job: _Job) -> None:
        job.round = self._draft.round
        self._insert(job, b"taken", self._until_ms)

    def _finish(self) -> None:
        """Delete the keys of a held job. Unlike `_remove_held`, this does not read the entry."""
        draft, holder = self._draft, self._holder_key(self._request.token)
        place = _PLACE.fullmatch(self._read_bookkeeping(holder))
        if place is None:
            raise JobNotHeld
        entry, job_id = self._prefix + place[0], int(place[1])
        if self._request.job_id not in (0, job_id) or not draft.has(entry):
            raise JobNotHeld
        for key in entry, holder, self._value_key(job_id):
            draft.set(key, None)

    def _fail(self, job: _Job) -> None:
        job.token = 0
        job.error = self._request.value
        self._insert(job, b"due" if job.attempts < self._request.attempts_max else b"failed", self._until_ms)

    def _release(self, job: _Job) -> None:
        job.token = 0
        job.attempts = max(0, job.attempts - 1)
        self._insert(job, b"due", self._draft.now_ms)  # at the back, or it could hold up the others for ever

    def _retry(self) -> None:
        job = self._remove(b"failed/%019d" % self._request.job_id)
        if job is not None:
            self._insert(_Job(job.id, unique=job.unique), b"due", self._draft.now_ms)
            self._result.job_id = job.id

    def _discard(self) -> None:
        job = self._remove(b"failed/%019d" % self._request.job_id)
        if job is not None:
            self._draft.set(self._value_key(job.id), None)
            self._result.job_id = job.id

    def _remove_next(self) -> _Job | None:
        """Start an attempt at the job that has been due longest. To bound the work, look at only one."""
        draft = self._draft
        keys = self._first_keys(b"due", draft.now_ms)
        expired = self._first_keys(b"taken", draft.now_ms)
        if expired and not draft.is_overdrawn:
            keys = sorted(keys + expired, key=lambda key: time_of(self._name, key))
        if draft.has(self._prefix + b"sequence"):  # only queues from before cluster version 8 have this key
            keys[:0] = self._first_keys(b"jobs", _TIME_MAX_MS)
        self._result.has_more = len(keys) > 1
        if not keys:
            if expired and draft.is_overdrawn:
                raise NoSpace
            self._result.has_more = self._correct_time(b"due") or self._correct_time(b"taken")
            return None
        if keys[0] in draft.writes:
            raise DuplicateKey
        job = self._remove(keys[0].removeprefix(self._prefix))
        if job is None:
            raise NotAJob(keys[0])
        if job.token:
            if draft.round and job.round not in (0, draft.round):
                # The worker may have had no leader to renew its claim with. It gets more time, but only once, or
                # frequent elections would let a dead worker keep its job.
                job.round = 0
                self._insert(job, b"taken", self._until_ms)
                return None
            job.error = _EXPIRED
            if job.attempts >= self._request.attempts_max:
                self._insert(job, b"failed", 0)  # with its token, since a slow worker may yet finish it
                return None
        if draft.is_overdrawn and draft.version >= BOUNDED_QUEUES_VERSION:
            job.error = b""  # another copy of it could double what draining adds
        job.token = self._request.token
        job.attempts += 1
        return job

    def _correct_time(self, part: bytes) -> bool:
        """Move back a key that was written while the cluster's clocks were ahead. Return whether there was one."""
        draft, keyspace, keys = self._draft, self._draft.keyspace, list_range(self._name, part)
        for key in keyspace.index.page(keys, 1)[0] + keyspace.index.page(keys, 1, descending=True)[0]:
            header, time_ms = keyspace.live_header(key), time_of(self._name, key)
            if header is None or time_ms >= _TIME_MAX_MS:
                continue
            lead_ms = keyspace.rows.stamp(header.row)[0] - draft.now_ms
            if lead_ms <= 0:
                continue
            job = self._remove(key.removeprefix(self._prefix))
            if job is not None:
                self._insert(job, part, max(1, time_ms - lead_ms))
                return True
        return False

    def _remove_own_job(self) -> _Job:
        """Remove the entry of the job that the request's token holds, or raise `JobNotHeld`."""
        job = self._remove_held()
        if job is None or self._request.job_id not in (0, job.id):
            raise JobNotHeld
        return job

    def _remove_held(self) -> _Job | None:
        token = self._request.token
        return self._remove(self._read_bookkeeping(self._holder_key(token)), token=token)

    def _remove(self, place: bytes, *, token: int = 0) -> _Job | None:
        """Delete an entry and the keys that point to it. Return its job, or None if there is no such entry.

        `token` is that of the holder which led here, if any. It keeps the job even if the entry is oversized.
        """
        draft, key = self._draft, self._prefix + place
        match = _PLACE.fullmatch(place)
        if match is None:
            return None
        is_oversized = self._is_oversized(key)
        job = _Job(int(match[1]), token=token if is_oversized else 0)
        if is_oversized and not self._is_old_job(place, job.id):
            text: bytes | None = b""
        else:
            text = draft.get(key)
        if text is None:
            return None
        draft.set(key, None)
        entry = None if is_oversized else _ENTRY.match(text)
        if entry:
            job.attempts, job.token, job.round = map(int, entry.group(1, 2, 3))
            job.unique = bytes.fromhex(entry[4].decode())
            job.error = text[entry.end() :]
        elif self._is_old_job(place, job.id):
            draft.set(self._value_key(job.id), text)
            draft.set(b"%battempts/%019d" % (self._prefix, job.id), None)
        if job.token:
            draft.set(self._holder_key(job.token), None)
        if job.unique and self._number(b"unique/" + job.unique) == job.id:
            draft.set(self._prefix + b"unique/" + job.unique, None)
        return job

    def _insert(self, job: _Job, part: bytes, time_ms: int) -> None:
        """Write an entry and the keys that point to it."""
        draft = self._draft
        place = b"failed/%019d" % job.id if part == b"failed" else b"%b/%015d/%019d" % (part, time_ms, job.id)
        if part == b"due" and job.unique and not self._number(b"unique/" + job.unique):
            draft.set(self._prefix + b"unique/" + job.unique, b"%d" % job.id)
        fields = job.attempts, job.token, job.round, job.unique.hex().encode(), job.error
        draft.set(self._prefix + place, b"attempts=%d token=%d round=%d unique=%b\n%b" % fields)
        if job.token:
            draft.set(self._holder_key(job.token), place)

    def _first_keys(self, part: bytes, until_ms: int) -> list[bytes]:
        return self._draft.keyspace.index.first_keys(list_range(self._name, part, until_ms), 2)

    def _is_old_job(self, place: bytes, job_id: int) -> bool:
        """Return whether a key may be from before cluster version 8, when it held the job's value itself."""
        return place.startswith((b"jobs", b"failed")) and not self._draft.has(self._value_key(job_id))

    def _is_oversized(self, key: bytes) -> bool:
        draft = self._draft
        return draft.version >= BOUNDED_QUEUES_VERSION and draft.value_length(key) > _BOOKKEEPING_BYTES_MAX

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
