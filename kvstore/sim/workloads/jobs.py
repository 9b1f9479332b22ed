"""The queue workload, whose decided steps `kvstore.sim.checkers.jobs` checks.

Each transaction has one step, and increments a counter. The counter shows whether a step's writes took effect once.
"""

from kvproto.etcd.rpc_pb2 import IncrementOp, QueueOp, RequestOp, TxnRequest, TxnResponse

from kvstore.sim.events import Attempt
from kvstore.sim.workloads.clients import Client, Script, Sleep
from kvstore.state.results import Rejection


def use_queue(client: Client, *, timeout_s: float) -> Script:
    """Add and run jobs. The worker is often slower than its TTL, and sometimes dies, which loses its token."""
    rng, token, has_job = client.rng, 0, False
    while not client.stopping:
        if not token or rng.random() < 0.1:
            token, has_job = rng.getrandbits(63) + 1, False
        action = rng.choice(
            ("FINISH", "FINISH", "FAIL", "RENEW", "RELEASE") if has_job else ("ENQUEUE", "TAKE", "TAKE")
        )
        if not has_job and rng.random() < 0.04:
            action = rng.choice(("PURGE", "RETRY_ALL"))
        step = QueueOp(name=b"jobs", action=action, token=token, value=b"%d" % rng.getrandbits(32), state="WAITING")
        step.attempts_max = rng.choice((0, 1, 4)) if action == "ENQUEUE" else 2
        step.is_liable, step.accepts_suspect, step.keeps_place = (rng.random() < 0.5 for _ in range(3))
        step.is_final = rng.random() < 0.1
        step.duration_ms = rng.choice((0, int(1000 * timeout_s)))
        count = RequestOp(request_increment=IncrementOp(key=b"steps", delta=1))
        txn = TxnRequest(success=[RequestOp(request_queue=step), count])
        reply = yield Attempt(client.any_node(), txn, timeout_s)
        if isinstance(reply, TxnResponse):
            has_job = action == "RENEW" or reply.responses[0].response_queue.attempt > 0
        elif isinstance(reply, Rejection):
            has_job = False
        yield Sleep(rng.expovariate(5 / timeout_s))
