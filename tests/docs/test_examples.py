"""Runs the `console` and `python` blocks of the README, the tutorial and the guides against real clusters.

Examples run as written, except on free ports. Each must succeed and print the output that the page shows, if any.
"""

import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.net.ports import free_base_port
from tests.docs.pages import PAGES, ROOT, Page, parse_console
from tests.e2e.clusters import clean_environment
from tests.waiting import WAIT_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcdctl", "curl")]

GUIDES = [
    page
    for page in PAGES
    if page.path.parent.name == "guides" and any(language in {"console", "python"} for language, _ in page.blocks)
]


class Shell:
    """Runs examples in a directory. Servers run in the background until `cleanup` closes."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._base_port = free_base_port(nodes=9)
        self._env = clean_environment()
        self._env["PATH"] = f"{Path(sys.executable).parent}:{self._env['PATH']}"
        self._env |= {"KV_ENDPOINTS": f"127.0.0.1:{self._base_port}", "KV_TIMEOUT": str(WAIT_S)}

    def run_page(self, page: Page) -> None:
        """Run the blocks in order. The Python blocks form one program, which runs in place of the last one."""
        python_blocks = [code for language, code in page.blocks if language == "python"]
        for language, code in page.blocks:
            if language == "console":
                for command, output in parse_console(self._replace_ports(code)):
                    self.run(command, output)
            elif language == "python" and code == python_blocks[-1]:
                program = self._replace_ports("\n".join(python_blocks))
                (self._directory / "example.py").write_text(program)
                self.run(f"{'pytest' if 'def test_' in program else 'python'} -W error example.py")

    def run(self, command: str, expected: str = "") -> None:
        if export := re.fullmatch(r"export (\w+)=(.*)", command):
            self._env[export[1]] = export[2]
        elif command.startswith("kv-server"):
            self._start(command)
        elif command == "kv-cluster up":
            self._start(f"{command} --base-port {self._base_port}")
            until_blocking(lambda: "KV_ENDPOINTS" in (self._directory / "servers.out").read_text())
        else:
            output = subprocess.check_output(
                command, shell=True, text=True, timeout=2 * WAIT_S, cwd=self._directory, env=self._env
            )
            assert not expected or output == expected, command

    def _start(self, command: str) -> None:
        with (self._directory / "servers.out").open("a") as output:
            process = subprocess.Popen(command.split(), stdout=output, cwd=self._directory, env=self._env)

        @self._cleanup.callback
        def interrupt() -> None:
            process.send_signal(signal.SIGINT)
            assert process.wait(timeout=WAIT_S) == 0

    def _replace_ports(self, text: str) -> str:
        return re.sub(r"(?<=:)(23[789]\d|24[0-5]\d)\b", lambda port: str(self._base_port + int(port[0]) - 2379), text)


@pytest.fixture
def shell(tmp_path):
    with ExitStack() as cleanup:
        yield Shell(tmp_path, cleanup)


@pytest.mark.parametrize("name", ["README.md", "docs/getting-started.md"])
def test_quick_start(shell, name):
    shell.run_page(Page(ROOT / name))


@pytest.mark.parametrize("page", GUIDES, ids=str)
def test_guide(shell, page):
    if page.path.name != "security.md":  # that guide starts its own nodes
        shell.run("kv-cluster up")
    shell.run_page(page)
