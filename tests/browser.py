"""Drives the system's Chromium with Playwright."""

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from playwright.sync_api import Browser, Page, expect, sync_playwright

TIMEOUT_MS = 60_000
REMOTE_HOST = "console.test"  # leads to this machine, but lacks the trust that browsers give to loopback


@contextmanager
def chromium() -> Iterator[Browser]:
    """Start a browser. Playwright runs an event loop in this thread meanwhile, so `async` tests cannot run."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        flags = ["--disable-gpu", f"--host-resolver-rules=MAP {REMOTE_HOST} 127.0.0.1"]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags)
        yield browser
        browser.close()


@contextmanager
def page_failing_on_errors(browser: Browser, **options) -> Iterator[Page]:
    """Open a page in a fresh profile, and fail on uncaught exceptions and violations of the content security policy."""
    errors = []
    with browser.new_context(**options) as context:
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", errors.append)
        page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
        yield page
    assert not errors


@contextmanager
def serving(directory: Path) -> Iterator[str]:
    """Serve the files in `directory`, and yield its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
