"""What is damage, and what is not."""

import asyncio
import resource
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore import integrity
from kvstore.bootstrap import open_store
from kvstore.integrity import verify_state
from kvstore.state.errors import StateCorrupt
from tests.storage.helpers import open_sqlite
from tests.waiting import until


def test_a_state_that_cannot_be_opened_for_a_while_is_not_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Clients may have all the descriptors."""
    monkeypatch.setattr(integrity, "_AGAIN_S", 0.01)
    log = open_sqlite(tmp_path / "data")
    state = log.directory.state
    connection, _ = open_store(log, has_peers=False)
    connection.close()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)

    async def story() -> None:
        await asyncio.to_thread(int)  # for which Python has to open a file once
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
        try:
            scrubbing = asyncio.create_task(verify_state(state))
            await until(lambda: "cannot be verified now" in caplog.text)
            assert not scrubbing.done()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        await scrubbing

    asyncio.run(story())
    log.close()


def test_waiting_for_descriptors_is_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or the scrub would rest eighty times as long for it."""
    now = 0.0
    tries = iter((5.0, 2.0))

    def look() -> str:
        nonlocal now
        now += (took_s := next(tries))
        if took_s == 5.0:
            raise integrity._Unopened("too many open files")
        return "found"

    monkeypatch.setattr(integrity, "_AGAIN_S", 0)
    monkeypatch.setattr(integrity, "time", SimpleNamespace(monotonic=lambda: now))
    assert asyncio.run(integrity._once_opened(look)) == ("found", 2.0)


def test_a_state_that_is_gone_is_damaged(tmp_path: Path) -> None:
    log = open_sqlite(tmp_path / "data")
    with pytest.raises(StateCorrupt, match="unable to open"):
        asyncio.run(integrity.scrub(log))
    log.close()
