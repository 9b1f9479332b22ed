"""Runs the `console` and `python` blocks of the README, the tutorial and the guides against real clusters.

Examples run as written, except on free ports. Each must succeed and print the output that the page shows, if any,
apart from times and the numbers of a log.
A line `<!-- new example -->` starts another example, with an empty cluster and directory.
A block that begins with a comment such as `# app.yaml` is saved under that name.
A compaction must use the revision in the table that the previous command printed.
A command that ends with `&` runs in the background. From then on, `curl` and `tail` are repeated until they match.
"""

import re
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.net.ports import free_base_port
from tests.client.etcd import etcd
from tests.docs.pages import FILE_NAME, PAGES, ROOT, Page, parse_console
from tests.e2e.clusters import environment_without_kv_settings, run_cluster
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcdctl", "curl")]

_TIME = re.compile(r"(?<=\b\d\d)\d\d-\d\d-\d\dT[\d:.]+(?=Z)")

GUIDES = [
    page for page in PAGES if page.path.parent.name in {"use", "operate"} or page.path.stem in {"etcd", "paxos-library"}
]


def examples(pages: list[Page]) -> list:
    """Return the blocks of each example that has something to run."""
    return [
        pytest.param(blocks, id=f"{page}-{number}")
        for page in pages
        for number, blocks in enumerate(page.examples, 1)
        if any(language in {"console", "python"} for language, _ in blocks)
    ]


def starts_nodes(blocks: list[tuple[str, str]]) -> bool:
    return any(re.search(r"^\$ (kv-cluster up|kv-server --id 1 )", code, re.MULTILINE) for _, code in blocks)


class Shell:
    """Runs examples in a directory. Servers run in the background until `cleanup` closes."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._last_output = ""
        self._has_jobs = False
        self.servers: list[subprocess.Popen] = []
        self._base_port = free_base_port(nodes=9)
        self._env = environment_without_kv_settings()
        self._env["PATH"] = f"{Path(sys.executable).parent}:{self._env['PATH']}"
        self._env |= {"KV_ENDPOINTS": f"127.0.0.1:{self._base_port}", "KV_TIMEOUT": str(WAIT_S)}
        self._env["XDG_CONFIG_HOME"] = str(directory / ".config")  # other tests must not see a page's contexts
        self._env |= {"GIT_AUTHOR_NAME": "Ada", "GIT_COMMITTER_NAME": "Ada", "EMAIL": "ada@example.com"}

    def run_blocks(self, blocks: list[tuple[str, str]]) -> None:
        """Run the blocks in order. The Python blocks form one program, which runs in place of the last one."""
        python_blocks = [code for language, code in blocks if language == "python" and not FILE_NAME.match(code)]
        for language, code in blocks:
            if name := FILE_NAME.match(code):
                (self._directory / name[1]).write_text(code)
            elif language == "console":
                for command, output in parse_console(self._replace_ports(code)):
                    self.run(command, output)
            elif language == "python" and code == python_blocks[-1]:
                program = self._replace_ports("\n".join(python_blocks))
                (self._directory / "example.py").write_text(program)
                self.run(f"{'pytest' if 'def test_' in program else 'python'} -W error example.py")

    def run(self, command: str, expected: str = "") -> None:
        if compaction := re.fullmatch(r"kv-client compaction (\d+)", command):
            lines = (re.findall(r"\w[^│┃|]*\b", line) for line in self._last_output.splitlines())
            heading, row = filter(None, lines)
            assert compaction[1] == row[heading.index("revision")]
        if export := re.fullmatch(r"export (\w+)=(.*)", command):
            self._env[export[1]] = export[2]
        elif command.startswith("kv-server"):
            self._start(command.replace('"$PWD', str(self._directory)).replace('"', ""))
        elif command.endswith(" &"):
            self._start_job(command.removesuffix(" &"))
        elif self._has_jobs and command.startswith(("curl", "tail")):
            block_until(lambda: self._try(command) == expected)
        elif command == "kv-cluster up":
            self._start(f"{command} --base-port {self._base_port}")
            # The command prints the value for KV_ENDPOINTS once the cluster is ready.
            block_until(lambda: "KV_ENDPOINTS" in (self._directory / "servers.out").read_text())
        else:
            self._last_output = output = subprocess.check_output(
                command, shell=True, text=True, timeout=2 * WAIT_S, cwd=self._directory, env=self._env
            )
            # A printed command names the cluster, which for etcd is not at the ports of the pages.
            expected = re.sub(r"(?<=--endpoints )\S+", self._env["KV_ENDPOINTS"], expected)
            if command.startswith("kv-admin dump-log"):  # the numbers depend on the election and the other sessions
                output, expected = (re.sub(r" *\d+", "", text) for text in (output, expected))
            assert not expected or _TIME.sub("", output) == _TIME.sub("", expected), command
        if removal := re.fullmatch(r"kv-client member remove (\d+)", command):
            (removed,) = (server for server in self.servers if server.args[1:3] == ["--id", removal[1]])
            assert removed.wait(timeout=WAIT_S) == 0  # it exits by itself

    def start_cluster(self) -> None:
        """Start the nodes that `kv-cluster up` would, but faster."""
        self._cleanup.enter_context(run_cluster(self._directory / "kv-data", flags=(), base_port=self._base_port))

    def port(self, node_id: int) -> int:
        """Return a node's client port. The ports of consecutive nodes are 10 apart."""
        return self._base_port + 10 * (node_id - 1)

    def _try(self, command: str) -> str:
        return subprocess.run(
            command, shell=True, text=True, capture_output=True, check=False, timeout=WAIT_S, cwd=self._directory
        ).stdout

    def _start_job(self, command: str) -> None:
        job = subprocess.Popen(f"exec {command}", shell=True, cwd=self._directory, env=self._env)
        self._has_jobs = True
        self._cleanup.callback(job.wait, timeout=WAIT_S)
        self._cleanup.callback(job.terminate)

    def _start(self, command: str) -> None:
        with (self._directory / "servers.out").open("a") as output:
            # Linux shares the cores between sessions, so each server gets its own, as in a terminal of its own.
            process = subprocess.Popen(
                command.split(), stdout=output, cwd=self._directory, env=self._env, start_new_session=True
            )
        self.servers.append(process)

        @self._cleanup.callback
        def interrupt() -> None:
            if process.returncode == -signal.SIGKILL:
                return  # killed and waited for by the test
            process.send_signal(signal.SIGINT)
            assert process.wait(timeout=WAIT_S) == 0

    def _replace_ports(self, text: str) -> str:
        """Shift the ports that the pages use, 2370 to 2459, to free ports, so that 2379 becomes the base port."""
        return re.sub(
            r"(?<=[: ])(23[789]\d|24[0-5]\d)\b", lambda port: str(self._base_port + int(port[0]) - 2379), text
        )


@pytest.fixture
def shell(tmp_path):
    with ExitStack() as cleanup:
        yield Shell(tmp_path, cleanup)


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("blocks", examples([Page(ROOT / "docs/getting-started.md"), *GUIDES]))
def test_example(shell, blocks):
    if not starts_nodes(blocks):
        shell.start_cluster()
    shell.run_blocks(blocks)


@pytest.mark.smoke("README")
def test_readme(shell):
    shell.run_blocks(Page(ROOT / "README.md").blocks)


@pytest.mark.needs("etcd")
@pytest.mark.release("parity")
def test_configuration_guide_against_etcd(shell):
    with etcd() as process:
        shell.run(f"export KV_ENDPOINTS={process.endpoint(1)}")
        shell.run_blocks(Page(ROOT / "docs/use/configuration.md").examples[0])


def test_security_guide_then_third_party_clients_survive_rotation_and_leader_kill(shell, tmp_path):
    shell.run_blocks(Page(ROOT / "docs/operate/security.md").examples[0])
    ca, cert, key = (tmp_path / "certs" / name for name in ("ca.crt", "client.billing.crt", "client.billing.key"))
    flags, urls = (
        f"--cacert {ca} --cert {cert} --key {key}",
        {n: f"https://127.0.0.1:{shell.port(n)}" for n in (1, 2, 3)},
    )

    def use_clients(node_id: int, value: str) -> None:
        """As the guide's restricted user, write with python-etcd3, and read with etcdctl and curl."""
        put = (
            f"etcd3.client('127.0.0.1', {shell.port(node_id)}, '{ca}', '{key}', '{cert}').put('invoices/2', '{value}')"
        )
        shell.run(f'PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python python -c "import etcd3; {put}"')
        etcdctl = f"etcdctl {flags} --endpoints {','.join(urls.values())} --command-timeout {WAIT_S}s"
        shell.run(f"{etcdctl} get invoices/2 --print-value-only", f"{value}\n")
        shell.run(f"{etcdctl} get greeting 2>&1 | grep 'permission denied'")
        curl = f"curl -s -o /dev/null -w '%{{http_code}}' {flags} {urls[node_id]}/v3/kv/range"
        for encoded_key, status in (("aW52b2ljZXMvMg==", "200"), ("Z3JlZXRpbmc=", "403")):  # the keys in base64
            shell.run(f"""{curl} -d '{{"key": "{encoded_key}"}}'""", status)

    def serves_newest_certificate(node_id: int) -> bool:
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(cert, key)
        with context.wrap_socket(socket.socket(), server_hostname="127.0.0.1") as sock:
            sock.connect(("127.0.0.1", shell.port(node_id)))
            served = ssl.DER_cert_to_PEM_cert(sock.getpeercert(binary_form=True))
        return served in ca.with_name(f"node{node_id}.crt").read_text()

    with Client(list(urls.values()), ca_cert=ca, cert=cert, key=key, timeout=WAIT_S) as client:
        use_clients(1, "before")
        # Issue new certificates, which the running nodes must pick up.
        shell.run("kv-admin certs node 1 2 3 && kv-admin certs client billing")
        block_until(lambda: all(map(serves_newest_certificate, urls)))
        leader = next(member.member_id for member in client.members() if member.role == "leader")
        shell.servers[leader - 1].kill()
        shell.servers[leader - 1].wait()
        client.put("invoices/1", "a new leader is elected")
        survivor = leader % 3 + 1
        use_clients(survivor, "after")
