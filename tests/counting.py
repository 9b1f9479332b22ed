"""Measures the work of Python code by counting the lines that it executes, which does not depend on the machine."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Work:
    lines: int = 0


@contextmanager
def count_lines() -> Iterator[Work]:
    """Count the lines that the current thread executes in the block."""
    work = Work()

    def trace(*_):
        work.lines += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield work
    finally:
        sys.settrace(previous)
