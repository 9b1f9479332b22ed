"""Another local user, with real processes, tries to read or obstruct a store."""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvcli.parsing.credentials import CredentialOptions

import kvstore
from kvstore.admin.object_store import Location, StorageRefused
from kvstore.cli import admin
from kvstore.embedded import node as embedded_node
from kvstore.server.embedding.row_table import open_table, table_name
from kvstore.system.safe_paths import UnsafePath, open_unplanted, resolve_directory
from tests.e2e.clusters import script_path
from tests.embedded.test_open import contents, kill_node, nodes_of
from tests.kernel import require_secure_bits
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

STRANGER = 54321
AS_STRANGER = {"user": STRANGER, "group": STRANGER, "extra_groups": []}

# What the stranger does in a directory like /tmp, before `store/data` is opened there. Root owns `open` and `sticky`.
PLANTS = {
    "link to an open directory": "ln -s open store",
    "link to a private directory": "ln -s private store",
    "dangling link": "ln -s missing store",
    "parent": "mkdir -m 755 store",
    "open parent": "mkdir -m 777 store",
    "sticky parent": "mkdir -m 1777 store",
    "directory": "mkdir -m 777 store store/data",
    "last link": "mkdir store && ln -s ../sticky store/data",
}


@pytest.fixture
def public() -> Iterator[Path]:
    """Yield a directory like /tmp. Other users cannot reach pytest's own."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        path = Path(name).resolve()
        for directory, mode in ((".", 0o1777), ("open", 0o777), ("sticky", 0o1777), ("private", 0o700)):
            (path / directory).mkdir(exist_ok=True)
            (path / directory).chmod(mode)
        yield path
        block_until(lambda: not nodes_of(path))


def as_stranger(script: str, directory: Path) -> None:
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True, **AS_STRANGER)


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS)
def test_planted_path_is_refused(public, plant):
    as_stranger(PLANTS[plant], public)
    before = contents(public)
    with pytest.raises(kvstore.OpenError, match=f"belongs to user {STRANGER}"):
        kvstore.open(public / "store/data")
    with pytest.raises(UnsafePath):
        resolve_directory(public / "store/data", created=[])
    with pytest.raises(UnsafePath):
        open_unplanted(public / "store/data/audit.log", os.O_WRONLY | os.O_CREAT)
    assert contents(public) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("kv-server", "--data-dir"),
        ("kv-admin", "restore", __file__, "--data-dir"),
        ("kv-admin", "certs", "init", "1=localhost", "--certs-dir"),
        ("kv-admin", "archive", "--once", "127.0.0.1:1"),
        ("kv-admin", "backup", "--keep=1", "127.0.0.1:1"),
        ("kv-cluster", "up", "--data-dir"),
    ],
    ids=["server", "restore", "certs", "archive", "backup", "cluster"],
)
def test_commands_refuse_a_planted_link(public, command):
    as_stranger("ln -s open store", public)
    arguments = [script_path(command[0]), *command[1:], public / "store"]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert result.returncode != 0
    assert f"belongs to user {STRANGER}" in " ".join(result.stderr.split())
    assert "Traceback" not in result.stderr
    assert os.listdir(public / "open") == []


def archive_once(url: str) -> str:
    """Run an archiver that must fail, and return its error."""
    result = CliRunner().invoke(admin.cli, ["archive", "--once", "127.0.0.1:1", url])
    assert result.exit_code != 0
    return " ".join(result.output.split())


@pytest.mark.slow
@pytest.mark.parametrize("form", ["{}", "file://{}", "file:{}", "local://{}", "file://{}/", "file://{}/inner"])
def test_archive_of_a_stranger_is_refused_however_it_is_spelled(public, form):
    as_stranger("mkdir -m 777 store", public)
    assert f"belongs to user {STRANGER}" in archive_once(form.format(public / "store"))
    assert os.listdir(public / "store") == []


def test_archive_is_not_checked_through_another_protocol(public):
    as_stranger("mkdir -m 777 store", public)
    assert "by its path" in archive_once(f"simplecache::file://{public}/store")


def test_archive_that_is_planted_while_the_archiver_connects_is_refused(public, monkeypatch):
    connect = CredentialOptions.connect

    def plant_and_connect(*arguments):
        as_stranger("mkdir -m 777 store", public)
        return connect(*arguments)

    monkeypatch.setattr(CredentialOptions, "connect", plant_and_connect)
    assert f"belongs to user {STRANGER}" in archive_once(str(public / "store"))


def test_archive_cannot_be_planted_later(public):
    location = Location(str(public / "store"), is_private=True)
    with pytest.raises(subprocess.CalledProcessError):
        as_stranger("mkdir store || touch store/file", public)
    (public / "store").rmdir()  # as a cleaner of /tmp would
    as_stranger("mkdir -m 777 store", public)
    for access in (location.versions, lambda: location.read("file"), lambda: location.write("file", b"")):
        with pytest.raises(StorageRefused, match=f"belongs to user {STRANGER}"):
            access()


@contextmanager
def empty_row_table(name: str, *, user: int) -> Iterator[int]:
    """Yield the id of a process of `user` that publishes a table in which every key is absent."""
    script = f"""
import os, sys
from kvstore.server.embedding.row_table import RowTableWriter
os.setuid({user})
table = RowTableWriter({name!r}, capacity=0, txn_operations_max=128)
table.publish(valid_until=1e12, checkpointed_end=0)
print(flush=True)
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield process.pid


@pytest.mark.slow
@pytest.mark.parametrize("user", [STRANGER, 0])
def test_process_with_the_id_of_a_former_node_is_not_believed(public, user):
    with kvstore.open(public / "data", timeout=WAIT_S) as kv:
        kv.put("key", "value")
        with empty_row_table(table_name((public / "data").stat()), user=user) as pid:
            kv._node._pid = pid  # what it remembers until its next connection, once the id has been reused
            kv._reads.reset_after_fork()  # as when the former node's table is withdrawn
            assert kv.get("key").value == b"value"


def test_row_table_of_a_stranger_is_not_opened():
    """The node could also end, and its id be reused, just after it has been confirmed."""
    with empty_row_table("name", user=STRANGER) as pid:
        assert open_table(pid, "name") is None


@pytest.mark.parametrize("path", ["open", "sticky", "open/data", "own-link"])
def test_directory_that_a_stranger_can_change_is_refused(public, path):
    (public / "own-link").symlink_to("sticky")
    before = contents(public)
    with pytest.raises(kvstore.OpenError, match="other users can write"):
        kvstore.open(public / path)
    assert contents(public) == before


def test_directory_assigned_to_another_user_or_group_is_only_for_an_operator(public):
    for name, owner, mode in (("user", (STRANGER, 0), 0o755), ("group", (0, STRANGER), 0o2775)):
        (home := public / "private" / name).mkdir()
        os.chown(home, *owner)
        home.chmod(mode)
        with pytest.raises(kvstore.OpenError, match=r"belongs to user|other users can write"):
            kvstore.open(home / "data")
        assert resolve_directory(home / "data") == home / "data"


@pytest.mark.parametrize("plant", ["touch state.db", "mkfifo node.log", "ln -s ../x lock", "ln ../bait state.db-wal"])
def test_file_left_while_the_directory_was_open_is_refused(public, plant):
    (public / "bait").touch()
    (public / "bait").chmod(0o666)
    as_stranger(plant, public / "open")
    (public / "open").chmod(0o700)
    with pytest.raises(kvstore.OpenError, match=r"belongs to user|hard link"):
        kvstore.open(public / "open")


@pytest.mark.parametrize("plant", ["touch audit.log", "mkfifo audit.log", "ln -s private/file audit.log"])
def test_planted_log_is_refused(public, plant):
    as_stranger(plant, public)
    with pytest.raises(OSError, match=r"audit\.log"):
        open_unplanted(public / "audit.log", os.O_WRONLY | os.O_CREAT)
    assert os.listdir(public / "private") == []


@pytest.mark.slow
@pytest.mark.parametrize("plant", ["ln -s open store", "ln -s private store", "mkdir -m 777 store"])
def test_plant_before_any_file_system_call_is_refused(public, monkeypatch, plant):
    """The stranger strikes before the first call of `open`, then before the second, and so on, until it is too late."""

    class TooLate(Exception):
        pass

    def intercept(function):
        def call(*arguments, **keywords):
            nonlocal calls_left
            calls_left -= 1
            if calls_left == 0:
                if (public / "store").exists():
                    raise TooLate
                as_stranger(plant, public)
            return function(*arguments, **keywords)

        return call

    for moment in range(1, 1000):
        calls_left = moment
        with monkeypatch.context() as patch, pytest.raises((kvstore.OpenError, TooLate)) as raised:  # noqa: PT012
            for name in ("stat", "lstat", "mkdir", "open", "listdir", "readlink"):
                patch.setattr(os, name, intercept(getattr(os, name)))
            kvstore.open(public / "store").close()
        if raised.type is TooLate:
            break
        assert [list((public / name).iterdir()) for name in ("store", "open", "private")] == [[], [], []]
        subprocess.run(["rm", "-r", public / "store"], check=True)
    assert 3 < moment < 999


@pytest.mark.slow
@pytest.mark.needs("flock")
@pytest.mark.parametrize("lock", ["--exclusive", "--shared"])
def test_stranger_who_locks_and_reads_all_it_can_achieves_nothing(public, lock):
    (data := public / "data").mkdir(mode=0o755)
    holder = ["flock", lock, data, "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **AS_STRANGER) as stranger:
        stranger.stdout.readline()
        with kvstore.open(data, timeout=WAIT_S) as kv:
            kv.put("key", "secret")
            as_stranger('for file in *; do test ! -r "$file"; test ! -w "$file"; done', data)
        assert not nodes_of(data)


@pytest.mark.slow
def test_stranger_cannot_take_the_place_of_the_socket(public, monkeypatch):
    monkeypatch.setattr(embedded_node, "_SOCKETS_PREFIX", f"{public}/kvstore-")
    as_stranger("mkdir -m 777 kvstore-0", public)
    data = public / ("long" * 30)
    with kvstore.open(data, timeout=WAIT_S) as first:
        first.put("key", "value")
        assert os.listdir(public / "kvstore-0") == []
        as_stranger("rmdir kvstore-0", public)
        with kvstore.open(data, timeout=WAIT_S) as second:
            kill_node(data)
            assert first.get("key").value == second.get("key").value == b"value"


@pytest.mark.slow
def test_socket_in_a_strangers_directory_is_refused_although_the_kernel_names_our_user(public, monkeypatch):
    """gVisor names the user who asks, whoever listens on the socket."""
    monkeypatch.setattr(embedded_node, "_SOCKETS_PREFIX", f"{public}/kvstore-")
    with kvstore.open(public / ("long" * 30), timeout=WAIT_S), socket.socket(socket.AF_UNIX) as sock:
        (node,) = [node for node in embedded_node._nodes if str(public) in node.endpoint]
        sock.connect(node.endpoint.removeprefix("unix://"))
        node.check_connection(sock)
        os.chown(public / "kvstore-0", STRANGER, STRANGER)
        with pytest.raises(PermissionError):
            node.check_connection(sock)
        os.chown(public / "kvstore-0", 0, 0)


@pytest.mark.slow
@pytest.mark.needs("setpriv")
@pytest.mark.parametrize("place", ["temporary", "own link", "umask 002", "fsGroup", "emptyDir", "bind mount"])
def test_usual_places_work(public, place):
    require_secure_bits()
    user, fs_group = 54322, 54323
    top = public / "top"
    top.mkdir()
    owner, mode, is_mounted = {
        "temporary": ((0, 0), 0o1777, False),
        "own link": ((user, user), 0o700, False),
        "umask 002": ((user, user), 0o775, False),
        "fsGroup": ((0, fs_group), 0o2775, False),
        "emptyDir": ((0, 0), 0o777, True),
        "bind mount": ((STRANGER, fs_group), 0o775, True),
    }[place]
    public.chmod(0o755)
    with ExitStack() as cleanup:
        if is_mounted:
            subprocess.run(["mount", "-t", "tmpfs", "tmpfs", top], check=True)
            cleanup.callback(subprocess.run, ["umount", "--lazy", top], check=True)
        os.chown(top, *owner)
        top.chmod(mode)
        if place == "own link":
            (top / "data").symlink_to("../top/elsewhere")
            os.lchown(top / "data", user, user)
        # The capability only lets the user read this checkout, wherever it is.
        command = ["setpriv", f"--reuid={user}", f"--regid={user}", f"--groups={fs_group}"]
        command += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--securebits=+no_setuid_fixup"]
        script = "import kvstore, sys\nwith kvstore.open(sys.argv[1], timeout=60) as kv: kv.put('key', '')"
        subprocess.run([*command, sys.executable, "-c", script, top / "data"], check=True)
        assert (top / "data/state.db").stat().st_uid == user
