"""Log formats and rate limiting."""

import json
import logging
from collections.abc import Iterator
from datetime import datetime

import pytest

from kvstore.server.monitoring.logs import RateLimit, configure_logging

logger = logging.getLogger("kvstore.test")


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.getLogger("kvstore").setLevel(logging.NOTSET)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (7, "7"),
        (True, "true"),
        (None, "null"),
        (0.1 + 0.2, "0.3"),
        ("[::1]:2379", "[::1]:2379"),
        ("", '""'),
        ("a=b", '"a=b"'),
        ('say "hi"\n', r'"say \"hi\"\n"'),
        (b"k\xff", r'"k\\xff"'),
        ([1, 2], "1,2"),
        (OSError("disk full"), '"disk full"'),
        (TimeoutError(), "TimeoutError"),
    ],
)
def test_text_format(capsys: pytest.CaptureFixture[str], value: object, text: str) -> None:
    configure_logging(level="info", log_format="text", node_id=2)
    logger.warning("peer lost", extra={"value": value})

    timestamp, rest = capsys.readouterr().err.split(" ", 1)
    assert datetime.fromisoformat(timestamp).tzinfo is not None
    assert rest == f"WARNING peer lost value={text} node=2 logger=kvstore.test\n"


def test_json_format_keeps_field_types(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging(level="info", log_format="json", node_id=2)
    logger.info("peer lost", extra={"peer": 3, "reason": OSError("reset")})

    line = json.loads(capsys.readouterr().err)
    assert datetime.fromisoformat(line["time"]).tzinfo is not None
    assert (line["message"], line["peer"], line["reason"], line["node"]) == ("peer lost", 3, "reset", 2)


def test_debug_level_applies_only_to_kvstore(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging(level="debug", log_format="json", node_id=2)
    logger.debug("ours")
    logging.getLogger("library").debug("secret")
    logging.getLogger("library").info("theirs")

    assert [json.loads(line)["message"] for line in capsys.readouterr().err.splitlines()] == ["ours", "theirs"]


def test_newlines_cannot_forge_a_record(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging(level="info", log_format="text", node_id=2)
    logger.error("one\nforged", exc_info=ValueError("two\nforged"))

    assert "\nforged" not in capsys.readouterr().err


def test_flood_does_not_hide_other_messages(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging(level="info", log_format="text", node_id=2)
    for attempt in range(1000):
        logger.error("accept failed", extra={"attempt": attempt})
    logger.info("leader elected")

    lines = capsys.readouterr().err.splitlines()
    assert len(lines) < 100
    assert "leader elected" in lines[-1]


def test_next_line_reports_suppressed_count() -> None:
    record_times_s = [0, 0, 0, 0.5, 1, 2]
    limit = RateLimit(burst=2, interval_s=1, clock=iter(record_times_s).__next__)
    records = [logging.makeLogRecord({"levelno": logging.ERROR}) for _ in range(6)]

    assert [limit.filter(record) for record in records] == [True, True, False, False, True, True]
    assert [getattr(record, "suppressed", 0) for record in records[4:]] == [2, 0]
