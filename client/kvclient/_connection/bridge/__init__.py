"""Runs the calls of a blocking client on an event loop in a background thread.

- `dispatcher` starts and stops that thread, and hands it the calls. It takes care of forks, finalizers and interrupts.
- `waiter` blocks a caller, which may be a thread or a gevent greenlet, until its result has arrived.
- `speed` contains optimizations that reduce the CPU time of a call.

Most calls are coroutines, which the loop runs as asyncio tasks (`Bridge.run_as_task`). A key-value call, such as a put,
gets no task if it can use the session stream. It takes these three steps instead:

1. The caller adds the call to the `Inbox`, wakes the loop, and blocks on a `Waiter` (`Bridge.run_on_stream`).
2. The loop passes all calls in the inbox to the `SessionDriver`, which sends them in a batch (`Inbox.drain`).
3. When the response arrives, the driver sets the waiter's result. The loop wakes the caller a little later, just before
   the loop next waits for I/O (`WakeupChain.start`).
"""
