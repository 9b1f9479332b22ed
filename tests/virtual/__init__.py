"""Production servers inside the test process, on clocks that a busy machine cannot move.

`clock` has the event loops, `cluster` the `VirtualCluster` for `async def` tests, and `threaded` the `InProcessCluster`
for tests of blocking code. `faulty` has the `FaultyCluster`, whose `hosts`, `disk`s and `network` can fail.
"""
