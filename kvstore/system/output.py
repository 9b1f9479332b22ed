"""Logs that never block the caller, even on a pipe that nobody reads or on a stalled disk.

Standard error and the audit log each have a `BackgroundWriter`, whose thread writes the lines. While that thread is
blocked, lines wait in a queue. Once the queue holds `QUEUE_BYTES_MAX`, further lines are dropped and counted.
"""

import io
import os
import select
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, redirect_stderr
from functools import partial
from queue import SimpleQueue
from typing import Final, Literal, TextIO, cast

from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

LogName = Literal["stderr", "audit"]

QUEUE_BYTES_MAX: Final = 1 << 20
_FLUSH_TIMEOUT_S: Final = 1.0

# The number of lines that each log has lost, and the writers that are still open.
_dropped: Final[dict[LogName, int]] = {"stderr": 0, "audit": 0}
_writers: Final[set["BackgroundWriter"]] = set()


class DroppedLines(Collector):
    """The metric that counts the lines that this process's logs have lost."""

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        description = "Lines that were lost because their destination was too slow, or failed."
        family = CounterMetricFamily("kvstore_log_lines_dropped_total", description, labels=["log"])
        for log, count in _dropped.items():
            family.add_metric([log], count)
        yield family


class BackgroundWriter:
    """Passes lines to a blocking function, in order, on a thread that does not delay the exit of the process.

    Args:
        log: The label under which dropped lines are counted.
        write: Writes one line, and may block. If it raises `OSError`, the line counts as dropped.
        on_close: Called on the thread after the last line.
    """

    def __init__(
        self, log: LogName, write: Callable[[bytes], None], *, on_close: Callable[[], None] = lambda: None
    ) -> None:
        self._log: LogName = log
        self._write = write
        self._on_close = on_close
        # An item is a line to write, an event to set for a waiting `flush`, or None to end the thread.
        self._queue: SimpleQueue[bytes | threading.Event | None] = SimpleQueue()
        self._queued_bytes = 0
        self._lock = threading.RLock()  # reentrant, because a finalizer may log while this thread holds the lock
        threading.Thread(target=self._run, name=f"{log} log", daemon=True).start()
        _writers.add(self)

    def write(self, line: bytes) -> None:
        """Queue `line`, or drop it if the queue is full."""
        with self._lock:
            if self._queued_bytes >= QUEUE_BYTES_MAX:
                _dropped[self._log] += line.count(b"\n")
            else:
                self._queued_bytes += len(line)
                self._queue.put(line)

    def flush(self, timeout_s: float = _FLUSH_TIMEOUT_S) -> None:
        """Wait until the queued lines have been written, but no longer than `timeout_s`."""
        written = threading.Event()
        self._queue.put(written)
        written.wait(timeout_s)

    def close(self) -> None:
        """Flush, and let the thread end."""
        if self in _writers:
            _writers.remove(self)
            self.flush()
            self._queue.put(None)

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if isinstance(item, threading.Event):
                item.set()
                continue
            lost_lines = 0
            try:
                self._write(item)
            except OSError:
                lost_lines = item.count(b"\n")
            with self._lock:
                self._queued_bytes -= len(item)
                _dropped[self._log] += lost_lines
        self._on_close()


def flush_logs() -> None:
    """Wait briefly for all logs to be written. Call this before the process exits without any cleanup."""
    deadline = time.monotonic() + _FLUSH_TIMEOUT_S
    for writer in list(_writers):
        writer.flush(max(0.0, deadline - time.monotonic()))


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data` to `fd`, blocking if necessary.

    Python's buffered files are not used, because a thread that blocks while writing to such a file holds the file's
    lock. The interpreter could not exit until the thread released that lock.
    """
    while data:
        try:
            written = os.write(fd, data)
            data = data[written:]
        except BlockingIOError:  # another process that shares the pipe has made it non-blocking
            poller = select.poll()
            poller.register(fd, select.POLLOUT)
            poller.poll()


class _TextStream(io.TextIOBase):
    """A replacement for `sys.stderr` that passes its text to a `BackgroundWriter`."""

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, writer: BackgroundWriter, fd: int) -> None:
        self._writer = writer
        self._fd = fd

    def write(self, text: str) -> int:
        # Libraries expect a text stream to raise `TypeError` if they write bytes to it. `str.encode(text)` does that,
        # whereas `text.encode()` would raise `AttributeError`.
        self._writer.write(str.encode(text, self.encoding, self.errors))
        return len(text)

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)


@contextmanager
def stderr_in_background() -> Iterator[None]:
    """Send `sys.stderr` through a `BackgroundWriter` during the block. That also covers warnings and tracebacks."""
    try:
        fd = sys.stderr.fileno()
    except (AttributeError, OSError):  # there is no stderr, or it is in memory
        fd = None
    if fd is None:
        yield
        return
    writer = BackgroundWriter("stderr", partial(write_all, fd))
    with closing(writer), redirect_stderr(cast("TextIO", _TextStream(writer, fd))):
        yield


def print_any_text() -> None:
    """Keep standard output from failing on text that its encoding cannot represent.

    If the encoding is UTF-8, the only such text is a file name with bytes that are not valid UTF-8. The name is printed
    as its original bytes. With any other encoding, the characters that cannot be represented are printed as backslash
    escapes.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="surrogateescape" if sys.stdout.encoding == "utf-8" else "backslashreplace")
