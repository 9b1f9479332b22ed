"""A counter as a WSGI and an ASGI application, with module-level clients. One is used at import, before any fork."""

import os

from kvclient import AsyncClient, Client

client = Client(os.environ["KV_ENDPOINTS"], timeout=120)
async_client = AsyncClient(client.endpoints, timeout=120)
client.put("imported-by", str(os.getpid()))


def add_one(value: bytes | None) -> str:
    return str(int(value or 0) + 1)


def wsgi(environ, start_response):
    if environ["PATH_INFO"] == "/wait":
        with client.watch("counter") as watch:
            client.put("waiting", "yes")
            body = next(watch).value
    else:
        body = client.update("counter", add_one)
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, receive, send):
    body = await async_client.update("counter", add_one)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
