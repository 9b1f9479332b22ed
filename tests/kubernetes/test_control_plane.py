"""A real kube-apiserver and controller manager on three kvstore members, over mutual TLS.

The members, named cp1 to cp3, run `kvstore-etcd`, the server command that accepts etcd's flags.
"""

import itertools
import re
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import CalledProcessError

import pytest

from benchmarks.kubernetes.control_plane import TIMEOUT_S, ControlPlane, KubernetesError, control_plane
from benchmarks.kubernetes.objects import PAGE_SIZE, ConfigMaps, resource_versions
from kvstore.system.processes import wait_until
from tests.deploy.hosts import NEEDS_NAMESPACES, private_network
from tests.kubernetes.members import KubeadmMembers
from tests.waiting import block_until

pytestmark = [
    *NEEDS_NAMESPACES,
    pytest.mark.needs("kubeadm", "kube-apiserver", "kube-controller-manager", "kubectl", "etcd", "etcdctl"),
    pytest.mark.release("kubernetes"),
]

CONTROLLERS = ("deployment", "replicaset", "serviceaccount", "namespace")
PODS = "/api/v1/namespaces/default/pods"


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KubeadmMembers]:
    monkeypatch.setenv("NO_PROXY", "*")
    with private_network(tmp_path) as network:
        yield KubeadmMembers(tmp_path / "members", network)


def test_control_plane_survives_leader_kill_replacement_and_compaction(members: KubeadmMembers, tmp_path: Path) -> None:
    count = 2 * PAGE_SIZE + 100
    members.start_kvstore()
    # Without snapshots in its cache, the apiserver reads every page after the first from the store.
    flags = ("--feature-gates=ListFromCacheSnapshot=false", "--etcd-compaction-interval=0")
    with control_plane(tmp_path, members.urls.values(), *members.apiserver_flags, *flags) as plane:
        plane.start_controllers(*CONTROLLERS)
        plane.run("kubectl", "create", "deployment", "web", "--image=web")
        objects = ConfigMaps(plane, "test")
        objects.create(range(count))

        # Later pages are read at the first page's revision, so they do not show the changes made in between.
        first_page = objects.read_page()
        assert len(first_page["items"]) == PAGE_SIZE
        plane.request("DELETE", f"{objects.path}/c{count - 50:04}")
        objects.create(range(count, count + 1))
        assert list(resource_versions(objects.read_all(first_page))) == [f"c{n:04}" for n in range(count)]

        with objects.list_and_watch() as (existing, events):
            assert resource_versions(existing) == resource_versions(objects.read_all())
            with keep_updating(plane, f"{objects.path}/c0000") as acknowledged:
                leader = members.leader()
                members.hosts[leader].kill()
                wait_for_more(acknowledged)
                members.start_kvstore(leader)

                replaced = members.leader()
                members.replace(replaced)
                other = min(members.hosts.keys() - {replaced})
                members.hosts[other].kill()  # every write now needs the new member
                wait_for_more(acknowledged)
                members.start_kvstore(other)

            # The watch has missed no update, and repeated none.
            watched = []
            while acknowledged[-1] not in watched:
                watched.append(int(next(events)["object"]["metadata"]["resourceVersion"]))
            assert watched == sorted({*watched, *acknowledged})

        scale_deployment(plane, replicas=5)
        block_until(lambda: reads_consistently_from_cache(plane, objects, object_count=count))
        before = objects.read_all()

        # A new apiserver finds the same objects. Its compaction expires the continue token of `first_page`.
        plane.stop()
        flags = ("--etcd-compaction-interval=2s", "--delete-collection-workers=32")
        plane.start_apiserver(members.urls.values(), *members.apiserver_flags, *flags)
        revision = first_page["metadata"]["resourceVersion"]
        block_until(lambda: "has been compacted" in members.etcdctl("get", "key", f"--rev={revision}").stderr)
        with pytest.raises(KubernetesError, match=r"410 .*Expired"):
            objects.read_page(after=first_page)
        assert plane.request("GET", objects.path)["items"] == before

        plane.start_controllers("namespace")
        plane.run("kubectl", "delete", "namespace", "test")
        assert count_and_revision(members, "/registry/configmaps/test/")["Count"] == 0


def test_control_plane_moves_from_etcd(members: KubeadmMembers, tmp_path: Path) -> None:
    """Follows the steps of the guide "Migrate from etcd"."""

    def import_etcd(file: Path) -> str:
        return members.hosts["cp1"].run(
            "kv-admin", "import-etcd", "https://127.0.0.1:2379", str(file), *members.tls_flags
        )

    def list_objects() -> str:
        return plane.run("kubectl", "get", "configmaps,services,pods", "--all-namespaces", "-ojson")

    members.start_etcd()
    with control_plane(tmp_path, members.urls.values(), *members.apiserver_flags) as plane:
        plane.start_controllers(*CONTROLLERS)
        plane.run("kubectl", "create", "deployment", "web", "--image=web")
        scale_deployment(plane, replicas=3)
        objects = ConfigMaps(plane, "test")
        objects.create(range(PAGE_SIZE + 1))

        # 1. Rehearse.
        with keep_updating(plane, f"{objects.path}/c0000"), suppress(CalledProcessError):  # it reports the writes
            import_etcd(tmp_path / "members/rehearsal.db")
        assert (tmp_path / "members/rehearsal.db").exists()

        # 2. Stop the writers and import, once the apiserver's lease has expired.
        before, versions_before = list_objects(), resource_versions(objects.read_all())
        plane.stop()
        block_until(lambda: count_and_revision(members, "/registry/masterleases/")["Count"] == 0)
        backup = tmp_path / "members/etcd.db"
        report, in_etcd = import_etcd(backup), count_and_revision(members, "")
        # The import must print the same key count and revision that etcd has.
        assert set(in_etcd.values()) <= set(map(int, re.findall(r"\d+", report.replace(",", ""))))

        # 3. Restore on every member.
        for name, host in members.hosts.items():
            host.kill()
            data_dir = members.data_dir(name)
            data_dir.rename(data_dir.with_suffix(".old"))
            host.run("kv-admin", "restore", str(backup), f"--data-dir={data_dir}", "--bump-revision=0")

        # 4. Start kvstore.
        members.start_kvstore()

        # 5. Check, and start the clients.
        block_until(lambda: members.etcdctl("endpoint", "health", "--cluster").returncode == 0)
        assert count_and_revision(members, "") == in_etcd
        plane.start_apiserver(members.urls.values(), *members.apiserver_flags)
        plane.start_controllers(*CONTROLLERS)
        assert list_objects() == before
        with objects.list_and_watch() as (existing, events):
            assert resource_versions(existing) == versions_before
            change = {"metadata": {"resourceVersion": versions_before["c0001"], "labels": {"moved": "yes"}}}
            assert plane.request("PATCH", f"{objects.path}/c0001", change) == next(events)["object"]
        scale_deployment(plane, replicas=5)

    # Roll back to etcd, on its old data directories.
    for name, host in members.hosts.items():
        host.kill()
        shutil.rmtree(data_dir := members.data_dir(name))
        data_dir.with_suffix(".old").rename(data_dir)
    members.start_etcd()
    assert count_and_revision(members, "") == in_etcd


@contextmanager
def keep_updating(plane: ControlPlane, path: str) -> Iterator[list[int]]:
    """Update an object in the background. Yield the growing list of acknowledged resource versions."""
    acknowledged, stop = [], threading.Event()

    def update() -> None:
        for number in itertools.count():
            if stop.wait(0.1):
                return
            with suppress(KubernetesError):  # as with etcd, a write fails if its member dies
                updated = plane.request("PATCH", path, {"data": {"number": str(number)}})
                acknowledged.append(int(updated["metadata"]["resourceVersion"]))

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(update)
        try:
            wait_for_more(acknowledged)
            yield acknowledged
        finally:
            stop.set()
            future.result()


def wait_for_more(acknowledged: list[int]) -> None:
    target = len(acknowledged) + 5
    assert wait_until(lambda: len(acknowledged) >= target, timeout_s=TIMEOUT_S), "updates have stopped"


def scale_deployment(plane: ControlPlane, replicas: int) -> None:
    """Scale the deployment `web`, and wait until the controllers have created its pods."""
    plane.request("PATCH", "/apis/apps/v1/namespaces/default/deployments/web", {"spec": {"replicas": replicas}})
    block_until(lambda: len(plane.request("GET", PODS)["items"]) == replicas)


def reads_consistently_from_cache(plane: ControlPlane, objects: ConfigMaps, *, object_count: int) -> bool:
    """Return whether the apiserver answers a list from its cache, instead of falling back to the store.

    After a write to another resource, only a progress notification can tell it that the cache is current.
    """

    def count() -> list[str]:
        pattern = r'consistent_read_total\{fallback="false".*resource="configmaps",success="true"\} (\d+)'
        return re.findall(pattern, plane.request("GET", "/metrics"))

    before = count()
    plane.request("POST", "/api/v1/namespaces/default/secrets", {"metadata": {"generateName": "s"}})
    assert len(plane.request("GET", objects.path)["items"]) == object_count
    return count() != before


def count_and_revision(members: KubeadmMembers, prefix: str) -> dict[str, int]:
    """Return the number of keys under `prefix` as `Count`, and the store's revision as `Revision`."""
    result = members.etcdctl("get", prefix, "--prefix", "--count-only", "-w", "fields")
    return {name: int(re.search(rf'"{name}" : (\d+)', result.stdout)[1]) for name in ("Revision", "Count")}
