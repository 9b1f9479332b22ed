"""The commands that run a program while they hold something: none of its processes outlasts the hold."""

import fcntl
import os
import re
import select
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from kvclient import Client
from kvclient.cli import processes
from kvclient.cli.common import ExitCode

from tests.client.cli import job
from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

HOLDERS = {"lock": ["lock", "x"], "elect": ["elect", "x", "me"], "group": ["group", "join", "--id", "a", "x", "me"]}
SHORT_TTL_S = 6  # for tests that wait for a renewal or an expiry
LONG_TTL_S = 600


@pytest.fixture
def cluster():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def environment(cluster, tmp_path):
    """Return the variables for `kv-client`. Afterwards, kill every process that has inherited them."""
    yield os.environ | {"KV_ENDPOINTS": cluster.endpoints[0], "KV_TIMEOUT": str(WAIT_S), "STARTED_BY": str(tmp_path)}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("STARTED_BY") == str(tmp_path):
                process.kill()


@pytest.fixture
def start_job(environment, tmp_path):
    """Return a function that runs `job` from a shell under `kv-client`, in a new session, and waits for its start."""

    def start_job(holder: str, ttl_s: int, *, wrapper: tuple[str, ...] = ()) -> subprocess.Popen[str]:
        script = f"{shlex.join([sys.executable, '-S', job.__file__, str(tmp_path / 'resource')])}; exit $?"
        command = [*wrapper, *COMMAND, *HOLDERS[holder], "--ttl", str(ttl_s), "--", "sh", "-c", script]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = stack.enter_context(
            subprocess.Popen(command, env=environment, text=True, start_new_session=True, **pipes)
        )
        stack.callback(process.kill)
        assert process.stdout.readline() == "started\n"
        assert is_job_running(tmp_path)
        return process

    with ExitStack() as stack:
        yield start_job


def is_job_running(directory: Path) -> bool:
    with (directory / "resource").open() as resource:
        try:
            fcntl.flock(resource, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def wait_for_release(client: Client) -> None:
    block_until(lambda: not client.get("x/", prefix=True).count)


def kill_supervisor(process: subprocess.Popen[str]) -> None:
    (supervisor,) = psutil.Process(process.pid).children()
    supervisor.kill()


ENDINGS = {
    "exit": (lambda process: process.stdin.close(), 7),
    "SIGTERM": (lambda process: process.terminate(), -signal.SIGTERM),
    "SIGHUP": (lambda process: process.send_signal(signal.SIGHUP), -signal.SIGHUP),
    "SIGINT": (lambda process: process.send_signal(signal.SIGINT), -signal.SIGINT),
    "supervisor killed": (kill_supervisor, ExitCode.FAILED),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("holder", "ending"), [*(("lock", ending) for ending in ENDINGS), ("elect", "SIGTERM"), ("group", "SIGHUP")]
)
def test_all_processes_end_before_the_release(start_job, client, tmp_path, holder, ending):
    process = start_job(holder, LONG_TTL_S)
    end, code = ENDINGS[ending]
    end(process)
    wait_for_release(client)
    assert not is_job_running(tmp_path)
    assert process.wait(WAIT_S) == code


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["SIGTERM", "SIGHUP", "SIGINT"])
def test_signal_to_a_watch_ends_its_command(environment, client, tmp_path, ending):
    client.put("x", "")
    # One of the two ignores SIGTERM, and outlives its parent.
    script = f'exec 9> {tmp_path}/resource; flock 9; sleep 600 & (trap "" TERM; echo started; exec sleep 600) & wait'
    command = [*COMMAND, "watch", "x", "--rev=1", "--", "sh", "-c", script]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout.readline() == b"started\n"
        end, code = ENDINGS[ending]
        end(process)
        assert process.wait(WAIT_S) == code
    assert not is_job_running(tmp_path)


@pytest.mark.slow
def test_filter_of_the_output_may_finish_after_the_command(environment, tmp_path):
    script = f"exec > >(sort -n | tail -1 > {tmp_path}/last); seq 20000"
    subprocess.run([*COMMAND, *HOLDERS["lock"], "--", "bash", "-c", script], env=environment, check=True)
    assert (tmp_path / "last").read_text() == "20000\n"


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda number: number.name)
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_all_processes_end_before_the_lease_of_a_dead_holder(start_job, client, tmp_path, send, signal_number):
    process = start_job("lock", SHORT_TTL_S)
    send(process.pid, signal_number)
    wait_for_release(client)
    assert not is_job_running(tmp_path)
    if signal_number == signal.SIGSTOP:
        process.send_signal(signal.SIGCONT)
        assert process.wait(WAIT_S) == ExitCode.FAILED


@pytest.mark.slow
def test_all_processes_end_during_an_outage(start_job, cluster, tmp_path):
    process = start_job("lock", SHORT_TTL_S)
    cluster.kill(1)
    block_until(lambda: not is_job_running(tmp_path))
    cluster.restart(1)
    assert process.wait(WAIT_S) == ExitCode.FAILED


@pytest.mark.slow
@pytest.mark.parametrize("holder", HOLDERS)
def test_all_processes_end_when_the_key_is_taken_away(start_job, client, tmp_path, holder):
    process = start_job(holder, SHORT_TTL_S)
    if holder == "group":
        client.group("x", LONG_TTL_S).join(member_id="a")
    else:
        client.delete("x/", prefix=True)
    assert process.wait(WAIT_S) == ExitCode.FAILED
    assert not is_job_running(tmp_path)
    assert "was deleted or replaced" in process.stderr.read()


@pytest.mark.slow
def test_renewals_keep_the_command_running_and_nohup_is_respected(start_job, client):
    process = start_job("lock", SHORT_TTL_S, wrapper=("nohup",))
    os.killpg(process.pid, signal.SIGHUP)
    client.put("timer", "", ttl=SHORT_TTL_S)
    block_until(lambda: client.get("timer") is None)
    process.stdin.close()
    assert process.wait(WAIT_S) == 7


@pytest.mark.slow
@pytest.mark.parametrize("command", [["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"], ["ls", "/proc/self/fd"]])
def test_command_starts_with_the_usual_signals_and_descriptors(cluster, monkeypatch, capfd, command):
    subprocess.run(command, check=True)
    expected = capfd.readouterr().out
    CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0]).ok("lock", "x", "--", *command)

    def without_signals_of_libc(text: str) -> str:
        return re.sub(r"\w{16}", lambda mask: str(int(mask[0], 16) % 2**31), text)

    assert without_signals_of_libc(capfd.readouterr().out) == without_signals_of_libc(expected)


def test_command_that_cannot_start_is_a_usage_error(cluster, client, monkeypatch, tmp_path):
    (script := tmp_path / "script").write_text("#!/no/such/interpreter\n")
    script.chmod(0o700)
    result = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0])("lock", "x", "--", str(script))
    assert (result.code, client.list_leases()) == (ExitCode.USAGE, ())
    assert f"cannot run {script}" in error_line(result.err)


@pytest.mark.slow
def test_first_process_is_killed_on_other_systems(cluster, monkeypatch):
    monkeypatch.setattr(processes, "sys", SimpleNamespace(**vars(sys) | {"platform": "darwin"}))
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0])
    assert cli("lock", "x", "--", "sh", "-c", "exit 7").code == 7
    script = f'trap "" TERM; {shlex.join(COMMAND)} del "$KV_LOCK_KEY"; exec sleep {LONG_TTL_S}'
    assert cli("lock", "x", "--ttl", str(SHORT_TTL_S), "--", "sh", "-c", script).code == ExitCode.FAILED


class Terminal:
    """The other side of a pseudo-terminal."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._unread = ""

    def type(self, keys: str, *, expect: str) -> None:
        os.write(self._descriptor, keys.encode())
        while expect not in self._unread:
            assert select.select([self._descriptor], [], [], WAIT_S)[0], f"{expect!r} is not in {self._unread!r}"
            self._unread += os.read(self._descriptor, 4096).decode()
        self._unread = self._unread.partition(expect)[2]


@pytest.fixture
def terminal(environment):
    """Provide a terminal in which an interactive shell is waiting for input. Its prompt shows the last exit code."""
    ours, theirs = os.openpty()
    command = ["setsid", "--ctty", "bash", "--norc", "--noediting", "+o", "history", "-i"]
    variables = environment | {"PS1": "[$?] "}
    with subprocess.Popen(command, env=variables, stdin=theirs, stdout=theirs, stderr=theirs) as shell:
        os.close(theirs)
        yield Terminal(ours)
        shell.kill()
    os.close(ours)


@pytest.mark.slow
def test_command_uses_the_terminal_like_any_job(terminal, client, tmp_path):
    (program := tmp_path / "program.py").write_text(
        "import os, signal\n"
        "signal.signal(signal.SIGINT, lambda *_: os.write(1, b'interrupted'))\n"
        f"print(os.getpid(), file=open({str(tmp_path / 'pid')!r}, 'w'), flush=True)\n"
        "print('ready')\n"
        "for line in open('/dev/tty'):\n"
        "    if line == 'give in\\n':\n"
        "        signal.signal(signal.SIGINT, signal.SIG_DFL)\n"
        "    print(line.upper())\n"
    )
    command = [*COMMAND, "lock", "x", "--ttl", str(LONG_TTL_S), "--", sys.executable, str(program)]
    terminal.type(shlex.join(command) + "\n", expect="ready")
    terminal.type("one\n", expect="ONE")
    for _ in range(2):  # a command that handles Ctrl-C goes on, and keeps the lock
        terminal.type("\x03", expect="interrupted")
    terminal.type("\x1a", expect="[148]")
    # The shell waits only for `kv-client`. Until the program has stopped too, its pending read would take the input.
    reader = psutil.Process(int((tmp_path / "pid").read_text()))
    block_until(lambda: reader.status() == psutil.STATUS_STOPPED)
    terminal.type("fg\n", expect="program.py")
    terminal.type("give in\n", expect="GIVE IN")
    assert client.lock("x").locked()
    terminal.type("\x03", expect="[130]")
    wait_for_release(client)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        f"lock x --ttl {LONG_TTL_S}",
        f"lock x --ttl {LONG_TTL_S} -- tail -f started",
        "watch x --rev 1 -- tail -f started",
    ],
)
def test_ctrl_c_ends_a_shell_loop(terminal, client, tmp_path, arguments):
    client.put("x", "")
    (tmp_path / "started").write_text("x/\n")  # like the key that `lock` prints
    loop = f"cd {tmp_path}; for _ in 1 2; do {shlex.join(COMMAND)} {arguments}; done"
    (tmp_path / "loop").write_text(loop)
    terminal.type("", expect="[0]")
    terminal.type(f"bash {tmp_path}/loop\n", expect="\nx/")
    terminal.type("\x03", expect="[130]")
    wait_for_release(client)
