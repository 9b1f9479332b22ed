"""A store that is opened at import, under real uWSGI, gunicorn and Celery processes."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import psutil
import pytest

from tests.embedded.test_open import kill_node, nodes_of
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

WEB = """
import kvclient, kvstore
{start}

def application(environ, start_response):
    try:
        body = str(kv.incr("count"))
    except Exception as error:
        body = repr(error)
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body.encode()]
"""
OPEN = "kv = kvstore.open('data', timeout=20)"
CONNECT = "kv = kvclient.Client('{endpoint}', timeout=20)"
UWSGI = ["-c", "import pyuwsgi; pyuwsgi.run()", "--http-socket", "fd://{fd}", "--wsgi-file", "app.py", "--need-app"]
TASKS = """
import os, pathlib, signal, celery, kvstore
kv = kvstore.open("data", timeout=60)
app = celery.Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": ".", "data_folder_out": ".", "polling_interval": 0.05}

@app.task
def report():
    kv.put("key", "value")
    threads = [path for path in pathlib.Path("/proc/self/task").iterdir() if path.name != str(os.getpid())]
    masks = [int((path / "status").read_text().split("SigBlk:")[1].split()[0], 16) for path in threads]
    pathlib.Path("new").write_text(" ".join(str(mask >> (signal.SIGTERM - 1) & 1) for mask in masks))
    os.rename("new", "blocked")

celery.signals.worker_ready.connect(lambda **_: report.delay(), weak=False)
"""


@contextmanager
def serving(directory, source, arguments):
    """Run Python with `arguments` beside the module `app`, and yield a function that makes a request."""

    def get():
        with closing(HTTPConnection(*listener.getsockname(), timeout=WAIT_S)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()

    (directory / "app.py").write_text(source)
    with socket.create_server(("127.0.0.1", 0)) as listener, (directory / "output").open("w") as log:
        command = [sys.executable, *(argument.format(fd=listener.fileno()) for argument in arguments)]
        process = subprocess.Popen(
            command, cwd=directory, stdout=log, stderr=log, pass_fds=[listener.fileno()], start_new_session=True
        )
        try:
            yield get
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print((directory / "output").read_text())
    block_until(lambda: not nodes_of(directory))


@pytest.mark.needs(module="pyuwsgi")
@pytest.mark.parametrize("options", ["--master", "-p 2"])
@pytest.mark.parametrize(
    "start",
    [
        OPEN,
        CONNECT + "; settings = kv.mirror('app/'); len(settings)",
        CONNECT + "; lock = kv.lock('a'); lock.acquire()",
        CONNECT + "; kv.get('a'); kv.close()",
    ],
    ids=["store", "mirror", "lock", "get"],
)
def test_uwsgi_without_fork_hooks_is_refused(kv_client, tmp_path, options, start):
    start = start.format(endpoint=kv_client.endpoints[0])
    with serving(tmp_path, WEB.format(start=start), [*UWSGI, *options.split()]):
        block_until(lambda: "GAME OVER" in (tmp_path / "output").read_text())  # how uWSGI reports a failed import
    assert "--py-call-uwsgi-fork-hooks" in (tmp_path / "output").read_text()
    assert not (tmp_path / "data").exists()


@pytest.mark.needs(module="pyuwsgi")
@pytest.mark.parametrize(
    "start",
    [
        CONNECT + "; settings = kv.mirror('app/'); len(settings)",
        CONNECT + "; lock = kv.lock('a'); lock.acquire()",
        CONNECT + "; lease = kv.lease(); lease.acquire()",
        CONNECT + "; member = kv.group('a').join()",
        OPEN,
        "import asyncio; loop = asyncio.new_event_loop(); loop.run_until_complete(kvstore.open_async('data'))",
    ],
    ids=["mirror", "lock", "lease", "group", "store", "asyncio store"],
)
def test_no_thread_survives_the_refusal_of_uwsgi(kv_client, tmp_path, start):
    """Without `--need-app`, uWSGI forks its workers although the import has failed."""
    start = start.format(endpoint=kv_client.endpoints[0])
    # The application's module is discarded, so keep its objects alive, as a module that it had imported would.
    source = WEB.format(start=f"kvclient.kept = globals()\n{start}")
    with serving(tmp_path, source, [*UWSGI[:-1], "--master", "-p", "4", "--pidfile", "pid"]) as get:
        block_until(lambda: "spawned uWSGI worker 4" in (tmp_path / "output").read_text())
        assert "--py-call-uwsgi-fork-hooks" in (tmp_path / "output").read_text()
        assert psutil.Process(int((tmp_path / "pid").read_text())).num_threads() == 1
        assert get() == "Internal Server Error"


@pytest.mark.needs(module="pyuwsgi")
@pytest.mark.parametrize("calls", ["", "with contextlib.suppress(RuntimeError): kv.get('a')"])
def test_uwsgi_needs_no_options_if_only_the_workers_make_calls(kv_client, tmp_path, calls):
    source = WEB.format(start=f"import contextlib; {CONNECT.format(endpoint=kv_client.endpoints[0])}\n{calls}")
    with serving(tmp_path, source, [*UWSGI, "--master", "-p", "2", "--pidfile", "pid"]) as get:
        assert get() == "1"
        assert psutil.Process(int((tmp_path / "pid").read_text())).num_threads() == 1


@pytest.mark.needs(module="pyuwsgi")
@pytest.mark.parametrize("module", ["app", "app:create_app()"])
@pytest.mark.parametrize(
    ("options", "is_safe"),
    [
        ("", False),
        ("--set py-call-uwsgi-fork-hooks=false", False),
        ("--enable-threads --py-call-uwsgi-fork-hooks", True),
        ("--enable-threads --lazy-apps", True),
    ],
)
def test_uwsgi_options_decide_whether_an_import_or_factory_may_call(kv_client, tmp_path, module, options, is_safe):
    start = f"""
{CONNECT.format(endpoint=kv_client.endpoints[0])}

def create_app():
    with kv.lock("a"):
        kv.put("a", "b")
    return lambda *request: application(*request)

if {module == "app"}:
    create_app()
"""
    arguments = [*UWSGI[:4], "--module", module, "--need-app", "--master", "-p", "2", *options.split()]
    with serving(tmp_path, WEB.format(start=start), arguments) as get:
        block_until(lambda: re.search("GAME OVER|spawned uWSGI worker", (tmp_path / "output").read_text()))
        output = (tmp_path / "output").read_text()
        assert ("GAME OVER" in output) == ("--py-call-uwsgi-fork-hooks" in output) == (not is_safe)
        if is_safe:
            assert get() == "1"


@pytest.mark.needs(module="pyuwsgi")
@pytest.mark.parametrize("options", ["", "--master --lazy-apps", "--master -p 2 --py-call-uwsgi-fork-hooks"])
def test_safe_uwsgi_serves_and_restarts_the_node(tmp_path, options):
    with serving(tmp_path, WEB.format(start=OPEN), [*UWSGI, *options.split()]) as get:
        assert get() == "1"
        kill_node(tmp_path)
        assert get() == "2"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_gunicorn_worker_of_another_user_is_told_what_to_change(tmp_path):
    # The worker may be unable to read Python's files, so the master imports the codec that the worker needs.
    source = "import encodings.idna" + WEB.format(start=OPEN)
    arguments = ["-m", "gunicorn", "--preload", "--user", "nobody", "--bind", "fd://{fd}", "app"]
    with serving(tmp_path, source, arguments) as get:
        answer = get()
        assert answer.startswith("OpenError")
        assert "--preload" in answer
    assert "cannot restart" not in (tmp_path / "output").read_text()


def test_no_thread_takes_the_signal_with_which_celery_ends_a_task(tmp_path):
    arguments = "-m celery -A app worker --pool prefork -c 1 --time-limit 300 --without-mingle --without-gossip"
    with serving(tmp_path, TASKS, arguments.split()):
        block_until((tmp_path / "blocked").exists)
    blocked = (tmp_path / "blocked").read_text().split()
    assert len(blocked) >= 2, "the client's thread and the supervising thread must both be running"
    assert set(blocked) == {"1"}
