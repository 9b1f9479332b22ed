"""The Celery application that the tests' workers run. Tasks note their starts in the current directory."""

import os
import signal
import time
from pathlib import Path

from celery import Celery, chord, shared_task

import kvstore.celery  # noqa: F401 - registers the schemes


def new_app(url: str, **options) -> Celery:
    app = Celery(broker=url, backend=url, **options)
    app.conf.update(task_acks_late=True, broker_connection_timeout=60)
    app.conf.broker_transport_options = {"ttl": float(os.environ.get("TEST_TTL_S", "60"))}
    app.conf.beat_schedule = {"tick": {"task": "note", "schedule": 0.5, "args": ["tick"]}}
    return app


@shared_task(name="note")
def note(name, wait_for=None):
    with Path("starts").open("a") as starts:
        starts.write(f"{name}\n")
    while wait_for and not Path(wait_for).exists():
        time.sleep(0.02)
    return name


@shared_task(name="add")
def add(*numbers):
    return sum(numbers)


@shared_task(name="total")
def total(numbers):
    return sum(numbers)


@shared_task(name="repeat")
def repeat(text, count):
    return text * count


@shared_task(name="third_time", bind=True)
def third_time(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@shared_task(name="fan_out", bind=True)
def fan_out(self, count):
    return self.replace(chord([add.s(number) for number in range(count)], total.s()))


@shared_task(name="kill_worker")
def kill_worker():
    note("poison")
    os.killpg(0, signal.SIGKILL)


if "TEST_URL" in os.environ:
    app = new_app(os.environ["TEST_URL"])
