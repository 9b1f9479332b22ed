"""The commands that run a program while they hold something: the hold and its work end together."""

import fcntl
import os
import re
import select
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import psutil
import pytest
from kvcli.common import ExitCode
from kvcli.processes import runner
from kvclient import Client

from kvstore.net.ports import free_base_port
from tests.client.cli import job, probe
from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

HOLDERS = {"lock": ["lock", "x"], "elect": ["elect", "x", "me"], "group": ["group", "join", "--id", "a", "x", "me"]}
SHORT_TTL_S = 6  # for tests that wait for a renewal or an expiry
LONG_TTL_S = 600

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a command as another user")


def with_grace(grace_s: float) -> list[str]:
    """Return `COMMAND` with another time between SIGTERM and SIGKILL."""
    imports = "from kvcli import main; from kvcli.processes import runner"
    return [sys.executable, "-c", f"{imports}; runner._GRACE_S = {grace_s}; main()"]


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
    may_have_forked = True
    while may_have_forked:
        may_have_forked = False
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("STARTED_BY") == str(tmp_path):
                    may_have_forked = True
                    process.kill()


@pytest.fixture
def start_job(environment, tmp_path):
    """Return a function that runs `job` from a shell under `kv-client`, in a new session, and waits for its start."""

    def start_job(holder: str, ttl_s: int, *, grace_s: float = LONG_TTL_S) -> subprocess.Popen[str]:
        script = f"{shlex.join([sys.executable, '-S', job.__file__, str(tmp_path / 'resource')])}; exit $?"
        command = [*with_grace(grace_s), *HOLDERS[holder], "--ttl", str(ttl_s), "--", "sh", "-c", script]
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


def wait_until_suspended(pid: int) -> None:
    block_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)


def is_alive(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def wait_for_release(client: Client) -> None:
    block_until(lambda: not client.get("x/", prefix=True).count)


@pytest.mark.slow
def test_all_processes_end_before_the_release_if_the_supervisor_is_killed(start_job, client, tmp_path):
    process = start_job("lock", LONG_TTL_S)
    (supervisor,) = (child for child in psutil.Process(process.pid).children() if child.children())
    supervisor.kill()
    wait_for_release(client)
    assert not is_job_running(tmp_path)
    assert process.wait(WAIT_S) == ExitCode.FAILED


@pytest.mark.long
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT], ids=lambda number: number.name)
def test_signal_to_a_watch_ends_its_command(environment, client, tmp_path, ending):
    client.put("x", "")
    # One of the two ignores SIGTERM, and outlives its parent.
    script = f'exec 9> {tmp_path}/resource; flock 9; sleep 600 & (trap "" TERM; echo started; exec sleep 600) & wait'
    command = [*COMMAND, "watch", "x", "--rev=1", "--", "sh", "-c", script]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout.readline() == b"started\n"
        process.send_signal(ending)
        assert process.wait(WAIT_S) == -ending
    assert not is_job_running(tmp_path)


@pytest.mark.slow
def test_filter_of_the_output_may_finish_after_the_command(environment, tmp_path):
    script = f"exec > >(sort -n | tail -1 > {tmp_path}/last); seq 20000"
    subprocess.run([*COMMAND, *HOLDERS["lock"], "--", "bash", "-c", script], env=environment, check=True)
    assert (tmp_path / "last").read_text() == "20000\n"


@pytest.mark.long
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
@pytest.mark.parametrize("holder", ["lock", "elect"])
def test_all_processes_end_when_the_key_is_taken_away(start_job, client, tmp_path, holder):
    process = start_job(holder, SHORT_TTL_S)
    client.delete("x/", prefix=True)
    assert process.wait(WAIT_S) == ExitCode.FAILED
    assert not is_job_running(tmp_path)
    assert "was deleted or replaced" in process.stderr.read()


@pytest.mark.slow
def test_command_of_a_replaced_member_runs_on_and_is_listed_again(start_job, client, tmp_path):
    process = start_job("group", SHORT_TTL_S)
    group = client.group("x", LONG_TTL_S)
    with group.join("new", member_id="a"):
        assert "x/a" in process.stderr.readline()
    block_until(lambda: group.members() == {"a": b"me"})
    assert is_job_running(tmp_path)


@pytest.mark.slow
def test_grace_period_ends_when_the_lock_is_lost(start_job, client, tmp_path):
    process = start_job("lock", SHORT_TTL_S)
    process.terminate()
    client.put("timer", "", ttl=SHORT_TTL_S)
    block_until(lambda: client.get("timer") is None)
    assert is_job_running(tmp_path)
    assert client.lock("x").locked()
    client.delete("x/", prefix=True)
    assert process.wait(WAIT_S) == ExitCode.FAILED
    assert not is_job_running(tmp_path)


@pytest.mark.slow
def test_orphans_that_resist_sigterm_are_killed_before_the_release(start_job, client, tmp_path):
    process = start_job("lock", LONG_TTL_S, grace_s=0.2)
    (script,) = (each for each in psutil.Process(process.pid).children(recursive=True) if each.name() == "sh")
    script.terminate()  # without `kv-client`, so that the daemons must end too
    wait_for_release(client)
    assert not is_job_running(tmp_path)
    assert process.wait(WAIT_S) == -signal.SIGTERM


@pytest.mark.slow
def test_step_that_resists_a_request_to_stop_is_killed(start):
    script = """setsid sh -c 'trap "" TERM; echo $$; exec sleep 600'; :"""
    process = start(*with_grace(0.2), *HOLDERS["lock"], "--ttl", str(LONG_TTL_S), "--", "sh", "-c", script)
    step = int(read_line(process))
    process.terminate()
    assert process.wait(WAIT_S) == -signal.SIGTERM
    assert not is_alive(step)


@needs_root
@pytest.mark.needs("setpriv")
def test_loss_is_reported_while_a_command_that_cannot_be_signaled_runs_on(start, client):
    """Without CAP_KILL, root is in the position of a user who runs sudo."""
    holder = ["setpriv", "--bounding-set=-kill", "--inh-caps=-kill", *COMMAND, "lock", "x", "--ttl", str(SHORT_TTL_S)]
    process = start(*holder, "--", "setpriv", "--reuid=65534", "/bin/sh", "-c", "echo $$; read line")
    command = read_line(process)
    client.delete("x/", prefix=True)
    assert "lost" in read_line(process)
    assert is_alive(int(command))
    process.stdin.write(b"\n")
    assert process.wait(WAIT_S) == ExitCode.FAILED


# While the lease is healthy, a command behaves as it does alone.


def under(holder: str) -> list[str]:
    return [*with_grace(LONG_TTL_S), *HOLDERS[holder], "--ttl", str(LONG_TTL_S), "--"]


@pytest.fixture
def start(environment, tmp_path):
    """Return a function that starts a command as a shell starts a job, with unbuffered pipes."""

    def start(*command: str) -> subprocess.Popen[bytes]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(command, env=environment, cwd=tmp_path, bufsize=0, process_group=0, **pipes)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def read_line(process: subprocess.Popen[bytes]) -> str:
    assert select.select([process.stdout], [], [], WAIT_S)[0], "the command printed nothing"
    return process.stdout.readline().decode().strip()


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        '"$@" cat <(echo hi) /dev/fd/7 7<<< there',
        '"$@" sh -c "echo hi >&3; ls /proc/self/fd" 3> file 200< file <&-; cat file',
        # `cut` drops the signals that libc keeps for itself.
        'env --ignore-signal=HUP,INT,CHLD --block-signal=USR1 "$@" grep "^Sig[BI]" /proc/self/status | cut -c18-',
        'env -i KV_ENDPOINTS=$KV_ENDPOINTS KV_TIMEOUT=$KV_TIMEOUT "$@" env | grep -v ^KV_',
        r"""echo 'printf "<%s>" "$@"' > plain; chmod +x plain; "$@" ./plain "" $'\xff' --timeout""",
        '"$@" yes | head -1; echo ${PIPESTATUS[0]}',
    ],
)
def test_command_starts_as_it_does_alone(start, client, script):
    def output(*wrapper: str) -> bytes:
        return start("bash", "-c", script, "bash", *wrapper).communicate(timeout=WAIT_S)[0]

    client.put("app/kv_setting", "1")
    alone = output("env")
    assert output(*under("lock")) == alone
    assert output(*COMMAND, "exec", "--prefix", "app/", "--") == alone


def signal_history(start, wrapper: list[str], seed: int) -> list[object]:
    """Send random signals to `probe` or its whole job, end it in a random way, and return all that could be seen."""
    rng = Random(seed)
    ignored = ",".join(map(str, rng.sample(probe.SIGNALS, 3)))
    process = start("env", f"--ignore-signal={ignored}", *wrapper, sys.executable, "-S", probe.__file__)
    seen: list[object] = [read_line(process)]

    def tell(line: str) -> None:
        process.stdin.write(f"{line}\n".encode())
        seen.append(read_line(process))

    for number in rng.sample(probe.SIGNALS, len(probe.SIGNALS)):
        rng.choice([os.kill, os.killpg])(process.pid, number)
        seen.append(read_line(process))
        os.kill(process.pid, probe.MARKER)  # a repetition of the signal would arrive before this one
        seen.append(read_line(process))
    tell("child")

    send, number = rng.choice([os.kill, os.killpg]), rng.choice([signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
    os.killpg(process.pid, number)
    wait_until_suspended(process.pid)
    seen.append(os.waitid(os.P_PID, process.pid, os.WSTOPPED).si_status)
    os.killpg(process.pid, signal.SIGCONT)

    match seed % 3:
        case 0:
            tell(f"exit {rng.randrange(256)}")
        case 1:
            tell(f"raise {rng.choice([signal.SIGKILL, signal.SIGSEGV])}")
        case 2:
            number = rng.choice([signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1])
            tell(f"default {number}")
            send(process.pid, number)
    return [*seen, process.wait(WAIT_S), process.stdout.read()]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(9))
def test_signals_and_exit_status_are_as_without_the_wrapper(start, client, seed):
    wrapper = under(list(HOLDERS)[seed // 3 % 3])
    assert signal_history(start, wrapper, seed) == signal_history(start, [], seed)
    assert not client.get("x/", prefix=True).count


@pytest.mark.long
@pytest.mark.parametrize(
    ("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGTERM), (os.kill, signal.SIGHUP)]
)
@pytest.mark.parametrize(
    "script", ['"$@"; :', '("$@"; :); :', 'setsid "$@"; :', 'exec 3<&0; "$@" <&3 & wait', '(setsid "$@"; :); :']
)
def test_orphan_gets_sigterm_once_and_keeps_the_lock_until_it_ends(start, client, script, send, number):
    process = start(*under("lock"), "sh", "-c", script, "sh", sys.executable, "-S", probe.__file__)
    read_line(process)
    family = {each.pid for each in psutil.Process(process.pid).children(recursive=True)}
    send(process.pid, number)
    lines = (line for line in iter(partial(read_line, process), "") if not line.startswith("kv-client:"))
    assert next(lines) == str(signal.SIGTERM)
    block_until(lambda: all(each.info["name"] != "sh" for each in psutil.process_iter(["name"]) if each.pid in family))
    process.send_signal(probe.MARKER)
    assert next(lines) == str(probe.MARKER)
    assert client.lock("x").locked()
    signals_of_child = [int(number)] if send is os.killpg and "setsid" not in script else []
    assert process.communicate(b"child\nexit 0\n", WAIT_S)[0].decode() == f"{signals_of_child}\nok\n"
    assert process.returncode == -number
    assert not client.lock("x").locked()


@pytest.mark.slow
def test_gunicorn_leaves_its_group_and_finishes_a_long_request(start, client, tmp_path):
    (tmp_path / "web.py").write_text(
        "import subprocess\n"
        "def app(environ, respond):\n"
        "    respond('200 OK', [])\n"
        "    return [subprocess.check_output('touch working; cat answer', shell=True)]\n"
    )
    os.mkfifo(tmp_path / "answer")
    port = free_base_port(nodes=1)
    options = [f"--bind=127.0.0.1:{port}", "--timeout=600", "--graceful-timeout=600"]
    process = start(*under("group"), sys.executable, "-m", "gunicorn", *options, "web:app")
    while "Listening" not in read_line(process):
        assert process.poll() is None
    with (
        closing(HTTPConnection(f"127.0.0.1:{port}", timeout=WAIT_S)) as connection,
        (tmp_path / "answer").open("r+b", 0) as answer,
    ):
        connection.request("GET", "/")
        block_until((tmp_path / "working").exists)
        assert client.group("x").members() == {"a": b"me"}
        process.terminate()
        wait_for_release(client)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(6)  # longer than a command gets after a loss
        answer.write(b"done")
        answer.close()
        assert connection.getresponse().read() == b"done"
    assert process.wait(WAIT_S) == 0


@pytest.mark.slow
def test_member_gets_sigterm_during_an_outage(start, cluster, environment):
    environment["KV_TIMEOUT"] = str(LONG_TTL_S)
    process = start(*under("group"), sys.executable, "-S", probe.__file__)
    read_line(process)
    cluster.kill(1)
    process.terminate()
    assert read_line(process) == str(signal.SIGTERM)
    cluster.restart(1)
    process.communicate(b"exit 7\n", WAIT_S)
    assert process.returncode == 7


def test_command_that_cannot_start_is_a_usage_error(cluster, client, monkeypatch, tmp_path):
    (script := tmp_path / "script").write_text("#!/no/such/interpreter\n")
    script.chmod(0o700)
    result = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0])("lock", "x", "--", str(script))
    assert (result.code, client.list_leases()) == (ExitCode.USAGE, ())
    assert f"cannot run {script}" in error_line(result.err)


@pytest.mark.slow
def test_first_process_is_killed_on_other_systems(cluster, monkeypatch):
    monkeypatch.setattr(runner, "sys", SimpleNamespace(**vars(sys) | {"platform": "darwin"}))
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0])
    assert cli("lock", "x", "--", "sh", "-c", "exit 7").code == 7
    script = 'trap "exit 8" TERM; kill $PPID; while :; do sleep 0.01; done'
    assert cli("lock", "x", "--", "sh", "-c", script).code == 8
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
        self._unread = self._unread[self._unread.index(expect) + len(expect) :]

    def suspend_job(self) -> None:
        """Press Ctrl-Z. The shell prompts once its own child is suspended, when the others may still read input."""
        leader = psutil.Process(os.tcgetpgrp(self._descriptor))
        self.type("\x1a", expect="[148]")
        for child in leader.children():
            for process in child.children(recursive=True):
                wait_until_suspended(process.pid)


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
    terminal.suspend_job()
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


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [[], under("lock")], ids=["alone", "wrapped"])
def test_command_decides_what_keys_mean(terminal, wrapper):
    terminal.type(shlex.join([*wrapper, sys.executable, "-S", probe.__file__]) + "\n", expect="ignored")
    for key, number in {"\x03": signal.SIGINT, "\x1c": signal.SIGQUIT}.items():
        terminal.type(key, expect=f"{number}\r")
    terminal.suspend_job()
    terminal.type("fg\n", expect="probe.py")
    terminal.type("exit 7\n", expect="[7]")


@pytest.mark.slow
def test_ctrl_c_ends_the_background_jobs_of_a_script(start):
    process = start(*under("lock"), "sh", "-c", "(echo started; exec sleep 600) & wait")
    read_line(process)
    os.killpg(process.pid, signal.SIGINT)
    assert process.wait(WAIT_S) == -signal.SIGINT


@pytest.mark.slow
def test_job_with_orphans_is_suspended_once(terminal):
    script = "(sleep 600 &); (sleep 600 &); echo $((6 * 7))up; read line; kill 0"
    terminal.type(shlex.join([*under("lock"), "sh", "-c", script]) + "\n", expect="42up")
    terminal.suspend_job()
    terminal.type("fg\n", expect="kill 0")
    terminal.type("\n", expect="[143]")


@pytest.mark.slow
def test_suspending_a_job_without_a_terminal_always_suspends_its_renewals(start):
    process = start(*under("lock"), "cat")
    for number in [signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU] * 17:
        process.stdin.write(b"running\n")
        assert read_line(process) == "running"
        os.killpg(process.pid, number)
        wait_until_suspended(process.pid)
        os.killpg(process.pid, signal.SIGCONT)


@pytest.mark.long
@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)])
@pytest.mark.parametrize("script", ['exec "$@"', '"$@"; :'], ids=["command", "step"])
def test_request_to_stop_ends_a_command_that_has_suspended_itself(start, script, send, number):
    process = start(*under("lock"), "bash", "-c", script, "bash", "sh", "-c", "echo $$; kill -TSTP $$; read line")
    wait_until_suspended(int(read_line(process)))
    send(process.pid, number)
    assert process.wait(WAIT_S) == -number


@pytest.mark.needs("node")
def test_ctrl_c_ends_the_repl_of_node_after_ctrl_z(terminal, client, tmp_path):
    """The REPL reads Ctrl-Z as a character, and suspends only its own process."""
    command = ["env", "TERM=xterm", "NODE_REPL_HISTORY=", *under("lock"), "node"]
    terminal.type(f"cd {tmp_path}; {shlex.join(command)}\n", expect="> ")
    terminal.type("fs.writeFileSync('pid', String(process.pid)); 'done'.toUpperCase()\r", expect="DONE")
    terminal.type("\x1a", expect="")
    wait_until_suspended(int((tmp_path / "pid").read_text()))
    terminal.type("\x03", expect="[130]")
    wait_for_release(client)


# What becomes of the other processes when the first one ends.

FAMILY = """
import os, signal, subprocess, sys
if sys.argv[1] == "own session":
    os.setsid()
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
options = [{}, {"process_group": 0}, {"start_new_session": True}]
print(os.getpid(), *(subprocess.Popen(["sleep", "600"], **each).pid for each in options), flush=True)
os._exit(int(input()))
"""


@pytest.mark.long
@pytest.mark.parametrize(("holder", "session"), [("lock", "same session"), ("group", "own session")])
@pytest.mark.parametrize("ending", ["success", "error", "told to stop", "killed"])
def test_end_of_the_first_process_decides_about_the_others(start, client, holder, session, ending):
    process = start(*under(holder), sys.executable, "-S", "-c", FAMILY, session)
    first, *workers, daemon = map(int, read_line(process).split())
    match ending:
        case "success":
            process.stdin.write(b"0\n")
        case "error":
            process.stdin.write(b"7\n")
        case "told to stop":
            process.terminate()
        case "killed":
            os.kill(first, signal.SIGKILL)
    if ending != "told to stop":
        named = set(map(int, re.findall(r"\d+", read_line(process))))
        assert named == ({*workers} if ending == "success" else {*workers, daemon})
    if ending == "success":
        if holder == "group":
            wait_for_release(client)
        for worker in workers:
            assert client.lock("x").locked() == (holder == "lock")
            assert is_alive(worker)
            os.kill(worker, signal.SIGKILL)
    assert process.wait(WAIT_S) == {"error": 7, "killed": -signal.SIGKILL}.get(ending, 0)
    assert not any(map(is_alive, workers))
    assert is_alive(daemon) == (ending == "success")
    if ending == "success":
        assert re.findall(r"\d+", read_line(process)) == [str(daemon)]
    wait_for_release(client)


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "number"),
    [("client", signal.SIGTERM), ("job", signal.SIGINT), ("job", signal.SIGHUP), ("script", signal.SIGTERM)],
)
def test_interrupted_script_leaves_neither_its_daemon_nor_its_current_step(start, client, target, number):
    sleeper = "sh -c 'echo $$; exec sleep 600'"
    process = start(*under("lock"), "sh", "-c", f"echo $$; setsid -f {sleeper}; read line; setsid {sleeper} & wait")
    script = int(read_line(process))
    daemon = int(read_line(process))
    process.stdin.write(b"\n")
    step = int(read_line(process))
    os.kill({"client": process.pid, "job": -process.pid, "script": script}[target], number)
    assert process.wait(WAIT_S) == -number
    assert not is_alive(step)
    assert not is_alive(daemon)
    assert not client.lock("x").locked()


@pytest.mark.long
@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)])
@pytest.mark.parametrize("background", ["sleep 600", "env --default-signal sleep 600"])
def test_interrupted_wait_for_background_work_is_no_success(start, background, send, number):
    process = start(*under("lock"), "sh", "-c", f"{background} & echo $!")
    worker = read_line(process)
    assert worker in read_line(process)
    send(process.pid, number)
    assert process.wait(WAIT_S) == -number
    assert not is_alive(int(worker))


@needs_root
@pytest.mark.needs("su")
def test_step_that_su_abandons_at_a_timeout_is_stopped_before_the_release(start, client):
    script = "sh -c 'echo $$; exec sleep 600'; :"
    process = start(*under("lock"), "timeout", "600", "su", "nobody", "--shell=/bin/sh", "-c", script)
    step = psutil.Process(int(read_line(process)))
    timeout = next(parent for parent in step.parents() if parent.name() == "timeout")
    timeout.send_signal(signal.SIGALRM)  # its time is up
    wait_for_release(client)
    assert not is_alive(step.pid)
    assert process.wait(WAIT_S) == 124


@pytest.mark.slow
@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)])
def test_step_of_a_script_that_traps_a_request_to_stop_is_stopped(start, send, number):
    script = "trap 'exit 0' TERM INT; setsid sh -c 'echo $$; exec sleep 600' & wait"
    process = start(*under("lock"), "sh", "-c", script)
    step = int(read_line(process))
    send(process.pid, number)
    assert process.wait(WAIT_S) == 0
    assert not is_alive(step)


@needs_root
@pytest.mark.needs("setpriv")
def test_failed_command_does_not_wait_for_a_daemon_that_cannot_be_signaled(start):
    holder = ["setpriv", "--bounding-set=-kill", "--inh-caps=-kill", *under("lock")]
    script = "setsid -f setpriv --reuid=65534 /bin/sh -c 'echo $$; exec sleep 600'; read line; exit 7"
    process = start(*holder, "sh", "-c", script)
    daemon = psutil.Process(int(read_line(process)))
    try:
        process.stdin.write(b"\n")
        assert process.wait(WAIT_S) == 7
        assert str(daemon.pid) in read_line(process)
    finally:
        daemon.kill()


@pytest.mark.slow
def test_first_process_ends_if_both_the_client_and_its_supervisor_are_killed(start):
    process = start(*under("lock"), "sh", "-c", "trap '' HUP TERM; echo $$; exec sleep 600")
    first = psutil.Process(int(read_line(process)))
    supervisor = first.parent()
    supervisor.suspend()  # so that it cannot react to the death of `kv-client`
    wait_until_suspended(supervisor.pid)
    process.kill()
    supervisor.kill()
    block_until(lambda: not is_alive(first.pid))


@pytest.mark.slow
def test_process_that_becomes_a_daemon_late_is_no_longer_waited_for(start):
    process = start(*under("lock"), "sh", "-c", "exec 3<&0; (read line <&3; exec setsid sleep 600) & echo $!")
    daemon = read_line(process)
    assert daemon in read_line(process)
    process.stdin.write(b"\n")
    assert process.wait(WAIT_S) == 0
    assert is_alive(int(daemon))


@pytest.mark.slow
def test_cleanup_after_ctrl_c_is_not_cut_short_by_sigterm(start):
    script = '(trap "" INT; echo $BASHPID; exec sleep 600) & read line; env --default-signal "$@" <&0 & wait'
    process = start(*under("lock"), "bash", "-c", script, "bash", sys.executable, "-S", probe.__file__)
    ignorer = int(read_line(process))
    process.stdin.write(b"\n")
    read_line(process)
    os.killpg(process.pid, signal.SIGINT)
    assert read_line(process) == str(signal.SIGINT)
    block_until(lambda: not is_alive(ignorer))
    process.send_signal(probe.MARKER)
    assert read_line(process) == str(probe.MARKER)


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["elect", "group"])
def test_idle_pool_of_a_killed_server_does_not_keep_its_place(start, client, holder):
    server = (
        "import concurrent.futures, signal\n"
        "pool = concurrent.futures.ProcessPoolExecutor(2)\n"
        "pool.submit(int).result()\n"
        "signal.raise_signal(signal.SIGKILL)\n"
    )
    process = start(*under(holder), sys.executable, "-c", server)
    process.communicate(timeout=WAIT_S)  # the workers share the pipe
    assert process.returncode == -signal.SIGKILL
    wait_for_release(client)


@pytest.mark.slow
def test_gpg_agent_runs_on_without_the_lock(start, client):
    with TemporaryDirectory() as home:  # the path of the agent's socket must be short
        Path(home, "gpg-agent.conf").write_text("s2k-count 65536\n")  # spares the agent a calibration
        options = ["--homedir", home, "--batch", "--passphrase", "secret", "--output", "dump.gpg"]
        assert start(*under("lock"), "gpg", *options, "--symmetric", __file__).wait(WAIT_S) == 0
        assert not client.lock("x").locked()
        (agent,) = (each for each in psutil.process_iter(["cmdline"]) if home in (each.info["cmdline"] or ()))
        agent.kill()


@pytest.mark.needs("unshare")
@needs_root
def test_leftover_is_stopped_if_proc_shows_only_processes(start):
    """systemd's `ProcSubset=pid` hides /proc/stat, which psutil reads to list a process's children."""
    hiding = ["unshare", "--mount", "sh", "-c", 'mount -t proc -o subset=pid proc /proc && exec "$@"', "sh"]
    process = start(*hiding, *under("lock"), "sh", "-c", "sleep 600 & echo $!; exit 7")
    leftover = int(read_line(process))
    assert process.wait(WAIT_S) == 7
    assert not is_alive(leftover)
