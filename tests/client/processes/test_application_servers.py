"""The counter in application.py under real gunicorn, uvicorn and Celery processes.

A request for `/` increments the counter. `/wait` sets the key "waiting" and blocks until the next increment. The Celery
worker queues 20 increments for itself. On import, the application stores its process id under "imported-by".
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from kvclient import Client

from tests.e2e.clusters import run_cluster
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

GUNICORN = f"gunicorn {__package__}.application:wsgi --bind fd://{{fd}} --timeout 300"
UVICORN = f"uvicorn {__package__}.application:asgi --fd {{fd}} --lifespan off"


@contextmanager
def running(command: str, client: Client, directory: Path, *fds: int) -> Iterator[subprocess.Popen]:
    """Run `python -m command` against the client's cluster, and check that SIGTERM ends it without an error."""
    environment = {"KV_ENDPOINTS": ",".join(client.endpoints), "PYTHONPATH": str(Path(__file__).parents[3])}
    with (directory / "output").open("w+") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=directory,
            env={**os.environ, **environment, "HOME": str(directory)},
            stdout=log,
            stderr=log,
            pass_fds=fds,
            start_new_session=True,
        )
        try:
            yield process
            process.terminate()
            assert process.wait(WAIT_S) in (0, -signal.SIGTERM)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            log.seek(0)
            print(output := log.read())
    for complaint in ("Traceback", "Task was destroyed", "never awaited"):
        assert complaint not in output, output


@contextmanager
def web_server(command: str, client: Client, directory: Path) -> Iterator[Callable[[str], int]]:
    """Yield a function that requests a path and returns the counter."""

    def get(path: str) -> int:
        with closing(HTTPConnection(*address, timeout=2 * WAIT_S)) as connection:
            connection.request("GET", path)
            return int(connection.getresponse().read())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with running(command.format(fd=listener.fileno()), client, directory, listener.fileno()):
            listener.close()
            yield get


@pytest.mark.parametrize("preload", ["--preload", ""])
def test_gevent_worker_serves_requests_while_one_waits(client, tmp_path, preload):
    with ThreadPoolExecutor(8) as pool, web_server(f"{GUNICORN} -k gevent -w 1 {preload}", client, tmp_path) as get:
        waiting = pool.submit(get, "/wait")
        block_until(lambda: client.get("waiting") or waiting.done())
        assert sorted(pool.map(get, ["/"] * 30)) == list(range(1, 31))
        assert waiting.result() == 1


def test_uvicorn(client, tmp_path):
    with ThreadPoolExecutor(8) as pool, web_server(UVICORN, client, tmp_path) as get:
        assert sorted(pool.map(get, ["/"] * 30)) == list(range(1, 31))


def test_celery_prefork_worker(client, tmp_path):
    command = f"celery -A {__package__}.celery_tasks worker --pool prefork -c 2 --without-mingle --without-gossip"
    with client.watch("counter") as watch, running(command, client, tmp_path) as worker:
        assert [int(watch.next(timeout=WAIT_S).value) for _ in range(20)] == list(range(1, 21))
        assert int(client.get("imported-by").value) == worker.pid, "the parent must use the client before it forks"


@pytest.mark.parametrize(("increments", "kills"), [(120, 1), pytest.param(2000, 5, marks=pytest.mark.release("kills"))])
def test_eight_preloaded_workers_count_exactly_while_the_leader_is_killed(tmp_path, increments, kills):
    with (
        run_cluster(tmp_path / "cluster") as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as client,
        ThreadPoolExecutor(8) as pool,
        web_server(f"{GUNICORN} --preload -w 8", client, tmp_path) as get,
    ):
        counts = []
        for _ in range(kills):
            leader = cluster.wait_settled()
            requests = [pool.submit(get, "/") for _ in range(increments // kills)]
            requests[len(requests) // 4].result()
            cluster.kill(leader)
            counts += [request.result() for request in requests]
            cluster.restart(leader)
            cluster.wait_settled()
        assert sorted(counts) == list(range(1, increments + 1))
        counter = client.get("counter")
        assert (int(counter.value), counter.version) == (increments, increments)
