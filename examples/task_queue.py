"""A small task queue, built from keys, a lease and transactions. Its jobs count the words of a text.

    kv-cluster up
    python examples/task_queue.py work                       # in as many terminals as you like
    python examples/task_queue.py put hamlet "to be or not"
    kv-client get words/hamlet                               # 4

A job is a key. A worker claims a job by creating a second key, which is attached to the worker's lease, so the claim
expires if the worker dies. When the job is done, one transaction checks the claim, deletes both keys and writes the
job's results. You can kill any worker or node at any time. A job may then run twice, but its writes to the store happen
exactly once. Any other effects of a job must be safe to repeat.

This is an example, not an API. It has no delays, priorities, schedules or time limits. It does not count attempts, so a
job that crashes its worker will crash every worker in turn. Every worker reads the whole backlog for each job, which
suits hundreds of jobs and not millions. If you need more, use a job system such as Celery, Dramatiq, RQ or Temporal.
"""

import argparse
import logging
import time
from collections.abc import Callable
from contextlib import suppress

from kvclient import TEXT, Client, ClientClosed, Compare, Delete, Increment, KvError, Put
from kvclient.types import KeyValue, Lease

PREFIX = b"tasks/"
JOBS = PREFIX + b"jobs/"
CLAIMS = PREFIX + b"claims/"

Writes = list[Put[str] | Delete | Increment]
Handler = Callable[[str, str], Writes]  # runs a job, given its name and value, and returns its writes


def put(client: Client[str], name: str, value: str) -> bool:
    """Add a job. Return False if an unfinished job already has this name."""
    key = JOBS + name.encode()
    return client.txn().when(Compare.absent(key)).then(Put(key, value)).commit().succeeded


def claim_key(job: KeyValue[str]) -> bytes:
    return CLAIMS + job.key.removeprefix(JOBS)


def claim(client: Client[str], lease: Lease) -> KeyValue[str]:
    """Claim the oldest job that has no claim, and wait if there is none."""
    while True:
        snapshot = client.get(PREFIX, prefix=True)
        keys = {kv.key for kv in snapshot}
        unclaimed = [kv for kv in snapshot if kv.key.startswith(JOBS) and claim_key(kv) not in keys]
        for job in sorted(unclaimed, key=lambda job: job.create_revision):
            # Since the read, another worker may have finished the job, or claimed it.
            txn = client.txn().when(Compare.mod(job.key) == job.mod_revision, Compare.absent(claim_key(job)))
            if txn.then(Put(claim_key(job), "", lease=lease)).commit().succeeded:
                return job
        # The watch starts where the read ended, so it misses no new job and no claim that expires.
        with client.watch(PREFIX, prefix=True, start_revision=snapshot.revision + 1) as watch:
            next(watch)


def finish(client: Client[str], lease: Lease, job: KeyValue[str], writes: Writes) -> bool:
    """Delete a job and apply its writes. Return False, with nothing written, if this worker has lost its claim.

    The transaction checks the claim in the store, because a worker that was paused may still believe that it has the
    job.
    """
    txn = client.txn().when(Compare.lease(claim_key(job)) == lease)
    return txn.then(Delete(job.key), Delete(claim_key(job)), *writes).commit().succeeded


def work(client: Client[str], handle: Handler, *, ttl_s: float = 10) -> None:
    """Do jobs until the client is closed. If this process dies, its job goes to another worker after `ttl_s`."""
    while True:
        try:
            with client.lease(ttl_s) as lease:  # renewed in the background, however long a job takes
                while True:
                    job = claim(client, lease)
                    name = job.key.removeprefix(JOBS).decode()
                    if not finish(client, lease, job, handle(name, job.value)):
                        logging.warning("lost the claim on %s, which runs again", name)
        except ClientClosed:
            return
        # Leaving the `with` block has given up the lease, and with it every claim of this worker. That includes a claim
        # whose transaction failed with an unknown outcome.
        except KvError as error:
            logging.warning("starting again with a new lease: %s", error)
            time.sleep(0.5)


def count_words(name: str, text: str) -> Writes:
    count = len(text.split())
    return [Put(f"words/{name}", str(count)), Increment("total-words", count)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("work", help="do jobs until interrupted")
    put_command = commands.add_parser("put", help="add a job")
    put_command.add_argument("name")
    put_command.add_argument("text")
    args = parser.parse_args()
    with Client.from_env(values=TEXT) as client, suppress(KeyboardInterrupt):
        if args.command == "work":
            work(client, count_words)
        elif not put(client, args.name, args.text):
            parser.exit(1, f"the job {args.name} has not finished yet; choose another name\n")


if __name__ == "__main__":
    main()
