"""The workers of a real gunicorn service with `--preload` keep one value through a typo and the restart of a worker."""

import psutil
import pytest

from tests.embedded.test_application_servers import serving
from tests.waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.kv_cluster(nodes=1)]

WEB = """
import os, kvclient, pydantic

class Settings(pydantic.BaseModel):
    rate: int

settings = kvclient.Client("{endpoint}", timeout=20).live("shop/", Settings.model_validate)

def application(environ, start_response):
    is_rejected = isinstance(settings.error, pydantic.ValidationError)
    body = f"{{os.getpid()}} {{settings.value.rate}} {{is_rejected}}"
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body.encode()]
"""


def test_gunicorn_workers_survive_a_typo(kv_client, tmp_path):
    kv_client.put("shop/rate", "100")
    arguments = ["-m", "gunicorn", "--preload", "--workers", "2", "--pid", "pid", "--bind", "fd://{fd}", "app"]
    with serving(tmp_path, WEB.format(endpoint=kv_client.endpoints[0]), arguments) as get:
        assert get().endswith(" 100 False")
        master = psutil.Process(int((tmp_path / "pid").read_text()))

        def wait_until_all_serve(answer: str) -> None:
            block_until(lambda: len(master.children()) == 2)
            first, second = master.children()
            for worker, other in (first, second), (second, first):
                other.suspend()  # so that `worker` gets the requests
                block_until(lambda: other.status() == psutil.STATUS_STOPPED)  # noqa: B023
                block_until(lambda: get() == f"{worker.pid} {answer}")  # noqa: B023
                other.resume()

        wait_until_all_serve("100 False")
        _, replaced = master.children()
        kv_client.put("shop/rate", "5")
        wait_until_all_serve("5 False")
        kv_client.put("shop/rate", "5O")
        replaced.kill()
        block_until(lambda: not replaced.is_running())
        wait_until_all_serve("5 True")

        kv_client.put("shop/rate", "50")
        wait_until_all_serve("50 False")
