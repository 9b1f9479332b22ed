"""A Celery application with tasks that do nothing, configured by `CELERY_BROKER_URL` and `CELERY_RESULT_BACKEND`.

`python -m benchmarks.celery_app TASK SECONDS` sends tasks for that long, waits for them, and prints the rate.
"""

import os
import sys
import time
from pathlib import Path
from typing import Final

from celery import Celery

import kvstore.celery  # noqa: F401 - registers the scheme

_TALLY: Final = Path("tally")  # one byte for each task that has run, in the directory of the worker and the sender

app = Celery()


def _count() -> None:
    descriptor = os.open(_TALLY, os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b".")
    os.close(descriptor)


app.task(_count, name="no-op", ignore_result=True)
app.task(_count, name="no-op-with-result")


def _measure_rate(task: str, seconds: float) -> float:
    _TALLY.write_bytes(b"")
    sent, start = 0, time.perf_counter()
    while time.perf_counter() - start < seconds or not sent:
        app.tasks[task].delay()
        sent += 1
    while _TALLY.stat().st_size < sent:
        time.sleep(0.005)
    return sent / (time.perf_counter() - start)


if __name__ == "__main__":
    _measure_rate(sys.argv[1], 0)  # connects, and waits for the worker
    print(_measure_rate(sys.argv[1], float(sys.argv[2])))
