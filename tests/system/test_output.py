"""Logs whose destination is slow, stuck or broken."""

import os
import sys
import threading
from contextlib import closing, redirect_stderr

from kvstore.system.output import QUEUE_BYTES_MAX, BackgroundWriter, DroppedLines, stderr_in_background
from tests.waiting import block_until


def dropped(log: str) -> float:
    (family,) = DroppedLines().collect()
    return next(sample.value for sample in family.samples if sample.labels == {"log": log})


def test_lines_beyond_the_queue_are_counted_and_the_others_arrive_in_order() -> None:
    written, is_read, before = [], threading.Event(), dropped("audit")
    lines = [b"%1023d\n" % number for number in range(QUEUE_BYTES_MAX // 1024 + 5)]
    with closing(BackgroundWriter("audit", lambda line: is_read.wait() and written.append(line))) as writer:
        for line in lines:
            writer.write(line)
        is_read.set()
        writer.flush(timeout_s=60)
        writer.write(b"later\n")
        writer.flush(timeout_s=60)
    assert written == [*lines[:-5], b"later\n"]
    assert dropped("audit") - before == 5


def test_slow_reader_of_a_non_blocking_pipe_gets_everything() -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with open(reader) as output, open(writer, "w") as pipe, redirect_stderr(pipe), stderr_in_background():
        print("x" * 500_000, file=sys.stderr)
        assert output.readline() == "x" * 500_000 + "\n"


def test_lines_for_a_closed_pipe_are_counted() -> None:
    (reader, writer), before = os.pipe(), dropped("stderr")
    os.close(reader)
    with open(writer, "w") as pipe, redirect_stderr(pipe), stderr_in_background():
        print("one\ntwo", file=sys.stderr)
    block_until(lambda: dropped("stderr") - before == 2)
