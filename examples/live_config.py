"""A web application whose settings change without a restart, and which keeps serving if the cluster is down.

    kv-cluster up
    python examples/live_config.py    # or: gunicorn --preload --workers 4 examples.live_config:application
    curl localhost:8000               # Hello, world!
    kv-client put shop/config/greeting Hej
    curl localhost:8000               # Hej, world!

It is plain WSGI. The line that creates `config` works unchanged in Flask or Django.
"""

import argparse
from contextlib import suppress
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from kvclient import Client

STALENESS_MAX_S = 5

# A mirror is a local copy of the keys under a prefix. It is loaded at the first read and then kept current in the
# background. Every `check_interval` seconds it confirms that it is up to date, which keeps its `staleness` low. With
# `serializable=True`, the first load needs no quorum, so the application can start as long as one node is running.
config = Client.from_env().namespace("shop/").mirror("config/", check_interval=1, serializable=True)


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Serve a greeting. At /health, report how stale the settings may be."""
    if environ["PATH_INFO"] == "/health":
        status = "200 OK" if config.staleness < STALENESS_MAX_S else "503 Service Unavailable"
        body = f"settings of revision {config.revision}, at most {config.staleness:.1f} s old\n".encode()
    else:
        settings = config.snapshot()  # so that all settings for this request come from the same revision
        status = "200 OK"
        body = b"%s, %s!\n" % (settings.get("greeting", b"Hello"), settings.get("audience", b"world"))
    start_response(status, [("Content-Type", "text/plain; charset=utf-8")])
    return [body]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=8000)
    with make_server("127.0.0.1", parser.parse_args().port, application) as server, config, suppress(KeyboardInterrupt):
        print(f"serving on http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
