"""Runs the calls of a blocking client on an event loop in a background thread.

- `dispatcher` starts and ends that thread, and hands it the calls. It takes care of forks, finalizers and interrupts.
- `waiter` blocks a caller, which may be a thread or a gevent greenlet, until its result is there.
- `speed` has what only makes calls cheaper.

Most calls are coroutines, which the loop runs as asyncio tasks (`Bridge.run_as_task`). A put or another key-value call
takes three steps instead:

1. The caller adds the call to the `Inbox`, wakes the loop, and blocks on a `Waiter` (`Bridge.run_on_stream`).
2. The loop passes all calls in the inbox to the `SessionDriver`, which sends them in a batch (`Inbox.drain`).
3. The driver sets the waiter's result. The loop wakes the caller just before it next waits (`WakeupChain.start`).
"""
