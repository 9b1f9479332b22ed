"""Traces every system call of a node's event loop under a broad workload, and fails on one that could wait.

A new call is fine if it cannot wait for anything outside the process: add it to a list below. Otherwise move it to a
thread. The trace cannot tell a wait for one of the process's own threads from a wait for the interpreter's lock.
"""

import re
import shlex
import ssl
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import dropwhile, takewhile
from pathlib import Path
from urllib.request import urlopen

import pytest
from kvclient import Client, PermissionDenied

from tests.e2e.clusters import KV_SERVER, SHORT_LOG_RETENTION, read_output, run_cluster
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("strace")]

# The loop syncs only to join a cluster, to install a snapshot and to stop. `syncs_before_the_kill` checks that.
SYNC_CALLS = "fsync fdatasync"

# These involve nothing but the process itself and the kernel's memory. grpcio asks for a thread's scheduling priority
# when the thread first finds one of its mutexes taken, which happens only in some runs.
LOCAL_CALLS = """
    epoll_pwait epoll_wait epoll_ctl epoll_create1 eventfd2 pipe2 io_uring_enter io_uring_setup futex sched_yield
    brk mmap munmap mremap mprotect madvise clone clone3 exit_group restart_syscall rseq
    rt_sigaction rt_sigprocmask rt_sigreturn getpid gettid getuid geteuid getegid getgroups getcwd getrandom getrusage
    clock_gettime prlimit64 sched_getaffinity sched_getparam sched_getscheduler sysinfo uname umask prctl
    socket socketpair bind listen shutdown getsockname getpeername getsockopt setsockopt
"""
# These do not wait on a socket, pipe or event counter, even if it is a blocking one.
DESCRIPTOR_CALLS = "close ioctl fcntl fstat newfstatat dup"
# The data directory is read and written through the page cache, as SQLite has to. Its metadata is cached too.
FILE_CALLS = f"""
    {DESCRIPTOR_CALLS} open openat read write pread64 pwrite64 lseek ftruncate fallocate flock fchmod fchown chmod
    fchmodat stat lstat statfs access faccessat readlink readlinkat getdents64 mkdir mkdirat rename renameat
    unlink unlinkat
"""
# The kernel makes up the first three. The rest is the program itself, whose modules are loaded on first use.
ROOT = Path(__file__).parents[2]
PROGRAM_FILES = ("/proc", "/sys", "/dev", "/usr", "/lib", "/etc/ld.so", "/etc/localtime", sys.prefix, sys.base_prefix)
PROGRAM_FILES += tuple(str(ROOT / package) for package in ("kvstore", "protos"))

CALL = re.compile(r'(?P<name>\w+)\((?:AT_FDCWD<[^>]*>, )?(?:\d+<(?P<descriptor>[^>]*)>|"(?P<path>[^"]*)")?')
CHANNEL = re.compile(r"<((?:socket|pipe):\[\d+\])>")
MAKES_NON_BLOCKING = re.compile(r"_NONBLOCK|FIONBIO, \[1\]")


def calls_that_could_wait(trace: list[str], data_dir: Path) -> Iterator[str]:
    non_blocking = {"anon_inode:[eventfd]"}
    created_here: set[str] = set()
    is_serving = False  # until the process listens, there is nobody to delay
    for line in trace:
        if not (call := CALL.match(line)):
            continue
        name, target = call["name"], call["descriptor"] or call["path"] or ""
        if MAKES_NON_BLOCKING.search(line):
            non_blocking.update(CHANNEL.findall(line))
        if name in ("socket", "accept", "accept4", "getsockname"):  # the trace omits the results of socketpair
            created_here.update(CHANNEL.findall(line))
        elif name == "sendmsg" and "MSG_NOSIGNAL" in line and target not in created_here:
            # grpcio makes its non-blocking sockets on other threads, and now and then writes from the caller's.
            continue
        is_serving = name == "listen" or (is_serving and name != "execve")
        if target.startswith((str(data_dir), str(data_dir.with_name("partitions")))):  # only test clusters have that
            is_allowed = name in FILE_CALLS.split() or name in SYNC_CALLS.split()
        elif target.startswith("/"):
            is_allowed = name in FILE_CALLS.split() and (
                target.startswith(PROGRAM_FILES) or data_dir.is_relative_to(target)
            )
        else:
            is_allowed = bool(target) and (name in DESCRIPTOR_CALLS.split() or target in non_blocking)
        if is_serving and not is_allowed and name not in LOCAL_CALLS.split():
            yield line


def syncs_before_the_kill(trace: list[str]) -> list[str]:
    """Return the syncs of the first process, from when it listens."""
    serving = dropwhile(lambda line: not line.startswith("listen("), trace)
    lines = takewhile(lambda line: "killed by SIGKILL" not in line, serving)
    return [line for line in lines if line.partition("(")[0] in SYNC_CALLS.split()]


def traced(trace: Path, *command: str) -> tuple[str, ...]:
    """Return a command that traces the main thread. With -D, the traced process is still the one that was started."""
    return ("strace", "-D", "-y", "-s0", "-A", f"--output={trace}", *command)


@pytest.mark.parametrize(
    "statement",
    [
        "time.sleep(0.001)",
        "socket.getaddrinfo('localhost', 1)",
        "pwd.getpwuid(0)",
        "print('text', file=sys.stderr)",
        "socket.create_connection(server.getsockname())",
        "socket.create_connection(server.getsockname(), timeout=9)",
        "subprocess.run('true')",
        "a, b = socket.socketpair(); a.sendmsg([b'x'], [], socket.MSG_NOSIGNAL)",
    ],
)
def test_blocking_call_is_noticed(tmp_path: Path, statement: str) -> None:
    def findings(statement: str) -> list[str]:
        script = (
            f"import pwd, socket, subprocess, sys, time; server = socket.create_server(('127.0.0.1', 0)); {statement}"
        )
        trace = tmp_path / f"trace{len(statement)}"
        subprocess.run(traced(trace, sys.executable, "-ISc", script), capture_output=True, check=True)
        return list(calls_that_could_wait(trace.read_text().splitlines(), tmp_path / "data"))

    assert not findings("")
    assert findings(statement)


def use_every_service(client: Client, directory: Path) -> None:
    with client.watch("key", prefix=True) as watch, client.lease(ttl=60) as lease, client.lock("lock"):
        for number in range(30):
            client.put(f"key{number}", bytes(100_000), lease=lease.lease_id)
        watch.next(timeout=WAIT_S)
        client.get("key", prefix=True)
    client.maintenance.compact(client.put("last", "").revision, physical=True)
    client.maintenance.hash_kv(timeout=5)
    client.maintenance.usage()
    client.maintenance.snapshot(directory / "backup")
    client.auth.add_user(directory.name, "password")


def test_event_loop_waits_for_nothing_outside_the_process(tmp_path: Path) -> None:
    """Node 1 uses TLS, authentication and host names. It founds a cluster, leads, follows, crashes and catches up."""
    trace, audit = tmp_path / "trace", tmp_path / "audit.log"
    flags = (*SHORT_LOG_RETENTION, f"--audit-log={audit}", "--log-level=debug")
    # Only the node whose arguments name the directory 1 is traced.
    script = f'case "$*" in *cluster/1*) exec {shlex.join(traced(trace))} "$@";; *) exec "$@";; esac'
    command = ("sh", "-c", script, "sh", *KV_SERVER)
    with run_cluster(tmp_path / "cluster", secure=True, flags=flags, server_command=command) as cluster:
        with Client(cluster.endpoint(1), timeout=WAIT_S, **cluster.client_options) as client:
            with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as everywhere:
                everywhere.maintenance.move_leader(1)
            use_every_service(client, tmp_path)
            client.maintenance.defragment()
            cluster.wait_settled(added := cluster.add())
            client.cluster.update_member(added, cluster.peer_address(added).replace("127.0.0.1", "localhost"))
            cluster.kill(added)
            client.maintenance.move_leader(2)
            for number in range(100):  # enough for checkpoints of both databases
                client.put(f"key{number % 30}", bytes(100_000))
        options = cluster.client_options
        context = ssl.create_default_context(cafile=options["ca_cert"])
        context.load_cert_chain(options["cert"], options["key"])
        for path in ("metrics", "readyz", "livez", "ui/"):
            urlopen(f"https://{cluster.endpoint(1)}/{path}", context=context, timeout=WAIT_S).close()
        with (
            Client(
                cluster.endpoint(1),
                timeout=WAIT_S,
                ca_cert=options["ca_cert"],
                cert=options["cert"],
                key=options["key"],
                user=tmp_path.name,
                password="password",
            ) as client,
            pytest.raises(PermissionDenied),
        ):
            client.get("key")
        block_until(lambda: "address=localhost" in read_output(cluster, 1))
        cluster.restart(added)
        cluster.kill(1)
        with Client(cluster.endpoint(2), timeout=WAIT_S, **options) as client:
            for number in range(30):
                client.put(f"key{number}", bytes(100_000))
        cluster.restart(1)
        cluster.wait_settled()
    lines = trace.read_text().splitlines()
    assert any("acceptor.db" in line for line in lines)
    found = Counter(re.sub(r"\d+", "N", line)[:160] for line in calls_that_could_wait(lines, cluster.node_dir(1)))
    assert not found, "\n".join(f"{count} times: {line}" for line, count in found.items())
    assert len(syncs := syncs_before_the_kill(lines)) <= 1, syncs  # the one records the cluster's id
