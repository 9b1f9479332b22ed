"""`start_task` sets a private attribute of asyncio's tasks. This test fails if a version of Python ignores it."""

import asyncio
import gc

import pytest
from kvclient.shared.process import start_task


@pytest.mark.parametrize(("start", "complaints"), [(asyncio.create_task, 1), (start_task, 0)])
def test_asyncio_does_not_complain_about_a_pending_background_task(start, complaints):
    async def abandon_task() -> None:
        start(asyncio.Event().wait())
        await asyncio.sleep(0)

    reports = []
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda _loop, context: reports.append(context["message"]))
    loop.run_until_complete(abandon_task())
    loop.close()
    gc.collect()
    assert len(reports) == complaints
