"""The simulated event loop."""

import pytest
from kvsim.engine.scheduler import Clock, Scheduler, SimulatedEventLoop


def test_loop_skips_cancelled_callbacks_and_propagates_exceptions() -> None:
    scheduler = Scheduler()
    loop = SimulatedEventLoop(scheduler, Clock(scheduler), lambda callback: callback(0.0))
    loop.call_soon(pytest.fail, "cancelled").cancel()
    loop.call_soon(divmod, 1, 0)
    with pytest.raises(ZeroDivisionError):
        loop.run_ready()
