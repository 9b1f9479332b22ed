"""How a request reaches the log and gets its answer.

- `router.py` sends each request to the leader or, if this node leads, to Paxos. Start here.
- `writes.py` tracks a write until it is applied.
- `write_queue.py` forms batches of writes.
- `proposals.py` proposes those batches on the leader.
- `abandoned.py` tracks the writes that were cancelled after they had been sent.
- `applier.py` applies decided slots, which yields the writes' results.
- `linearizable_reads.py` holds a read until the state is recent enough.
- `leases.py` renews and expires leases.
- `delegation.py` lets the leader renew short leases in its memory.
- `stopwatch.py` stamps a batch with the time since the previous batch. Leases age by that time.
- `cluster_clock.py` stamps a batch with the Unix time.
"""
