"""Saves each kind of data of the installed release: `python -m tests.releases.make_fixture`.

Run it once for each minor release, and never replace the file of one that is out. An argument names another file to
write, with which `.ci/test-versions` takes data from one Python to another. The file holds:

    data         the directory of a node that was stopped
    killed       the same directory as a crash leaves it, without a checkpoint since the cluster was founded
    backup.db    a backup of that node
    archive      an archive of that node
    restored     a directory that was restored from the backup, and never started
    imported     the same, from the result of `kv-admin import-etcd`
    embedded     the directory of an embedded store
"""

import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from kvclient import Client, Delete, Put

import kvstore
from kvstore.system.release import RELEASE
from tests.e2e.clusters import kv_admin
from tests.e2e.nodes import Node, unstarted_nodes
from tests.waiting import WAIT_S

PASSWORD = "not-a-secret"
LEASE_ID = 7
LEASE_TTL_S = 9_000_000_000  # the maximum
LARGE_VALUE = bytes(range(256)) * 400
# What `repr` escapes always, never, and before each of Python 3.12 to 3.15.
ODD_NAME = "ann \"o'\\\xad ü \U0001fa77\u2ffc\U0001fae9\U0001faea"


def start(node: Node) -> None:
    """Start a cluster of one node that keeps all history, however old."""
    node.start("--id=1", f"--peers=1={node.peer_address}", "--auto-compaction-retention=0")
    node.wait_voting()


def unpack(fixture: Path, directory: Path) -> Path:
    """Extract a file that this module wrote into `directory`, and return that directory."""
    with tarfile.open(fixture) as tar:
        for member in filter(tarfile.TarInfo.isfile, tar):  # `extractall` has no `filter` before Python 3.11.4
            path = directory / member.name
            if path.name == "reserve":  # 16 MiB of zeros, which a node creates again
                continue
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.touch(mode=0o600)
            path.write_bytes(tar.extractfile(member).read())
    return directory


def _write(node: Node, directory: Path) -> None:
    """Write revisions 2 to 10. The archive's base has revision 3, and its segments have the rest."""
    endpoint, login = node.client_address, f"--user=root:{PASSWORD}"
    with Client(endpoint, timeout=WAIT_S) as client:
        client.put("app/color", "red")
        client.put("app/color", "green")
        client.maintenance.compact(3)
        client.auth.add_role("app")
        client.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        for user, role in (("root", "root"), ("ada", "app"), (ODD_NAME, "root")):
            client.auth.add_user(user, PASSWORD)
            client.auth.grant_role(user, role)
        client.auth.enable()
    kv_admin("archive", endpoint, directory / "archive", "--once", login)
    with Client(endpoint, user="ada", password=PASSWORD, timeout=WAIT_S) as client:
        client.put("app/color", "blue")
        client.put("app/leased", "held", lease=client.grant_lease(LEASE_TTL_S, lease_id=LEASE_ID))
        client.txn().then(Put(b"app/\xff", LARGE_VALUE), Put("app/deleted", "soon")).commit()
        client.incr("app/count", 41)
        client.txn().then(Delete("app/deleted")).commit()
        client.incr("app/count")
        _write_under_odd_name(endpoint)
        kv_admin("archive", endpoint, directory / "archive", "--once", login)
        kv_admin("backup", endpoint, directory / "backup.db", login)
        kv_admin("import-etcd", endpoint, directory / "imported.db", login)
        node.kill()  # while the client's session is open
        shutil.copytree(node.directory, directory / "killed", ignore=shutil.ignore_patterns("reserve"))
    start(node)
    node.stop()
    kv_admin("restore", directory / "backup.db", "--data-dir", directory / "restored")
    kv_admin("restore", directory / "imported.db", "--data-dir", directory / "imported")


def _write_embedded(directory: Path) -> None:
    with kvstore.open(directory, max_txn_ops=200, timeout=WAIT_S) as client:
        client.put("app/color", "blue")
    for name in ("node.log", "embedded.toml"):  # they name paths of the machine that makes the file
        (directory / name).write_text("")


def _write_under_odd_name(endpoint: str) -> None:
    with Client(endpoint, user=ODD_NAME, password=PASSWORD, timeout=WAIT_S) as client:
        client.auth.add_user(ODD_NAME[::-1], PASSWORD)  # this one is only in the archive's segments
        client.put("signed", "")


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def main() -> None:
    """Write `MAJOR.MINOR.tar.xz` beside this file, or the file that the command line names."""
    target = Path(__file__).with_name(f"{RELEASE.rpartition('.')[0]}.tar.xz")
    if len(sys.argv) > 1:
        target = Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as name, unstarted_nodes(directory := Path(name), count=1) as nodes:
        start(nodes[1])
        _write(nodes[1], directory)
        _write_embedded(directory / "embedded")
        with tarfile.open(target, "x:xz") as tar:
            tar.add(nodes[1].directory, "data", filter=_without_owner)
            for each in ("killed", "backup.db", "archive", "restored", "imported", "embedded"):
                tar.add(directory / each, each, filter=_without_owner)


if __name__ == "__main__":
    main()
