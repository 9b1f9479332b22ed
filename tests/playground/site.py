"""Serves the playground without the rest of the documentation, which takes much longer to build."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Page

from playground.bundle import PYODIDE, write_without_site
from tests.browser import TIMEOUT_MS, serving

needs_pyodide = pytest.mark.skipif(not PYODIDE.is_dir(), reason="run `make setup-docs` first")


@contextmanager
def serving_playground() -> Iterator[str]:
    with TemporaryDirectory() as directory:
        write_without_site(Path(directory))
        with serving(Path(directory)) as url:
            yield url


def wait_until_started(page: Page) -> None:
    # Compiling Python's WebAssembly takes long on a busy machine.
    page.locator("#loading[hidden]").wait_for(state="attached", timeout=5 * TIMEOUT_MS)
    assert page.locator("#error").text_content() == ""
