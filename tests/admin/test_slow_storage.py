"""Every command that uses object storage, while that is slow, hangs or fails."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from threading import Barrier, Event
from uuid import uuid4

import boto3
import fsspec
import pytest
from kvcli.common import ExitCode

from kvstore.acceptor_log.directory import RESTORE_MARKER
from kvstore.admin.background import CONCURRENCY, map_ahead
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable, fetched, split_url
from kvstore.net.ports import free_base_port
from tests.admin.archives import rigged
from tests.admin.http_proxy import FAULTS, Proxy, running_proxy
from tests.docs.pages import ROOT
from tests.metrics import scrape
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]
needs_s3 = pytest.mark.needs("weed")

# Runs the commands between semicolons in one process, with shorter waits and smaller parts.
IMPATIENT = """
import sys
from kvstore.admin import object_store
from kvstore.admin.remote import bucket
from kvstore.cli.admin import cli
bucket.FIRST_TIMEOUT_S, bucket._PART_BYTES = float(sys.argv[2]), 5 << 20
bucket.TIMEOUT_S = bucket.COMPLETION_TIMEOUT_S = 10 * bucket.FIRST_TIMEOUT_S
object_store.PATIENCE_S, object_store._RETRY_MIN_S = float(sys.argv[1]), 0.01
for command in sys.argv[3].split(";"):
    try:
        cli(command.split())
    except SystemExit as exit:
        print("exit status", exit.code, flush=True)
"""
BLAME = ("ignoring it", "unusable", "altered", "damaged", "latest point", "no usable")


def run_commands(*commands: str, patience_s: float = WAIT_S, timeout_s: float = 0.1) -> tuple[list[int], str]:
    """Return the exit statuses and the output of `kv-admin` commands."""
    arguments = [sys.executable, "-c", IMPATIENT, str(patience_s), str(timeout_s), ";".join(commands)]
    output = subprocess.check_output(arguments, stderr=subprocess.STDOUT, text=True, cwd=ROOT)
    print(output)
    assert not [word for word in BLAME if word in output]
    return [int(line.split()[-1]) for line in output.splitlines() if line.startswith("exit status")], output


@contextmanager
def started(*arguments: object, **environment: str) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "kvstore.cli.admin", *map(str, arguments)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=os.environ | environment) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def proxy(bucket, monkeypatch) -> Iterator[Proxy]:
    with running_proxy(os.environ["AWS_ENDPOINT_URL"]) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.url)
        yield proxy


@pytest.fixture
def url(bucket) -> str:
    return f"{bucket}/{uuid4()}"


@pytest.fixture
def archive(kv_client, tmp_path, url) -> str:
    """Provide an archive with 40 segments, each of which adds a key."""
    with rigged(kv_client, str(tmp_path / "archive")) as rig:
        rig.start()
        rig.step()
        for number in range(40):
            kv_client.put(f"k{number}", "value")
            rig.archiver.follow()
        rig.archiver._release()
    location = Location(url)
    for file in (tmp_path / "archive").iterdir():
        location.write(file.name, file)
    return url


@needs_s3
@pytest.mark.parametrize(
    "fault", ["each in turn", *(pytest.param(each, marks=pytest.mark.release("faults")) for each in FAULTS)]
)
def test_commands_succeed_if_every_request_fails_at_first(kv_cluster, kv_client, proxy, url, tmp_path, *, fault):
    faults = FAULTS if fault == "each in turn" else (fault,)
    attempts: Counter[tuple[str, str]] = Counter()
    failures: Counter[str] = Counter()

    def fail_every_other_attempt(method: str, path: str) -> str | None:
        attempts[method, path] += 1
        if attempts[method, path] % 2 == 0:
            return None
        failures[method] += 1
        return faults[failures[method] % len(faults)]

    proxy.fault = fail_every_other_attempt
    endpoint = kv_cluster.endpoint(1)
    kv_client.put("first", "value")
    assert run_commands(f"archive {endpoint} {url} --once")[0] == [0]
    base_is_due_at = time.monotonic() + 0.001 * 3600
    for number in range(11):  # so that a backup has several parts
        kv_client.put(f"k{number}", os.urandom(1 << 20))
    statuses, output = run_commands(
        f"archive {endpoint} {url} --once --drill-hours 1",
        f"spans {url} --verify",
        f"restore {url} --data-dir {tmp_path}/from-log",
        f"backup {endpoint} {url}-backup",
        f"restore {url}-backup --data-dir {tmp_path}/from-backup",
    )
    assert (statuses, output.count("has 12 keys")) == ([0] * 5, 2)
    assert "trying again" in output
    block_until(lambda: time.monotonic() > base_is_due_at)
    statuses, output = run_commands(f"archive {endpoint} {url} --once --base-hours 0.001 --keep-hours 0")
    assert (statuses, "prune failed" in output) == ([0], False)  # the status alone does not tell
    assert failures.keys() >= {"GET", "PUT", "POST", "DELETE"}


@needs_s3
@pytest.mark.parametrize(
    ("megabytes", "method", "parameter"),
    [(0, "PUT", ""), (11, "POST", "uploads"), (11, "PUT", "partNumber"), (11, "POST", "uploadId")],
)
def test_backup_fails_if_a_web_page_answers_in_place_of_the_storage(
    kv_cluster, kv_client, proxy, url, *, megabytes, method, parameter
):
    for number in range(megabytes):
        kv_client.put(f"k{number}", os.urandom(1 << 20))
    proxy.fault = lambda actual, path: "web page" if actual == method and parameter in path else None
    statuses, output = run_commands(f"backup {kv_cluster.endpoint(1)} {url}", patience_s=0, timeout_s=WAIT_S)
    assert (statuses, "check the endpoint and any proxy" in output) == ([ExitCode.FAILED], True)


@needs_s3
def test_aborted_upload_is_not_mistaken_for_the_object_that_it_would_replace(proxy, url):
    location, size_bytes = Location(url), 17 << 20
    location.write("name", b"a" * size_bytes)
    proxy.fault = lambda method, path: "404" if method == "POST" and "uploadId" in path else None
    with pytest.raises(StorageUnavailable):
        location.write("name", b"b" * size_bytes)


@needs_s3
def test_restore_outlasts_eight_seconds_of_503(archive, proxy, tmp_path):
    began_at = []

    def fail(_method: str, path: str) -> str | None:
        if path.endswith(".log"):
            began_at.append(time.monotonic())
        return "503" if len(began_at) > 5 and time.monotonic() < began_at[5] + 8 else None

    proxy.fault = fail
    with started("restore", archive, "--data-dir", tmp_path / "new") as restore:
        errors = restore.communicate()[1]
    assert (restore.returncode, "trying again" in errors, "replaying segments: " in errors) == (0, True, True), errors


@needs_s3
@pytest.mark.parametrize("suffix", [".log", ".base"])
def test_unreachable_file_is_not_called_damaged(kv_cluster, archive, proxy, tmp_path, suffix):
    proxy.fault = lambda _method, path: "503" if path.endswith(suffix) else None
    statuses, output = run_commands(
        f"restore {archive} --data-dir {tmp_path}/new",
        f"spans {archive} --verify",
        f"archive {kv_cluster.endpoint(1)} {archive} --once",
        patience_s=0.5,
    )
    assert statuses == [ExitCode.FAILED] * 3
    assert output.count("try again when the storage answers") == 3
    assert os.listdir(tmp_path / "new") == [RESTORE_MARKER]


@needs_s3
def test_segments_are_read_with_one_request_each_and_many_at_once(archive, proxy, tmp_path):
    requests, barrier = [], Barrier(8)

    def wait_for_others(_method: str, path: str) -> None:
        if path.endswith(".log"):
            requests.append(path)
            if 3 < len(requests) <= 3 + barrier.parties:
                barrier.wait(WAIT_S)

    proxy.fault = wait_for_others
    with started("restore", archive, "--data-dir", tmp_path / "new") as restore:
        assert restore.wait() == 0
    assert not barrier.broken
    assert 40 <= len(requests) < 60


@pytest.mark.parametrize(("size_bytes", "ahead_max"), [(1, CONCURRENCY), (5 << 20, 3), (1 << 30, 1)])
def test_reading_ahead_is_bounded(size_bytes, ahead_max):
    offered = []
    items = (offered.append(number) or number for number in range(100))
    for number, result in enumerate(map_ahead(str, items, lambda _item: size_bytes)):
        assert result == str(number)
        assert len(offered) <= number + ahead_max + 1  # the last that was offered has not been started


@needs_s3
def test_download_that_advances_is_continued_however_often_it_breaks(kv_cluster, kv_client, proxy, url, tmp_path):
    # Each break halves the rest, which must stay large: the last, incomplete chunk of a body is discarded.
    for number in range(24):
        kv_client.put(f"k{number}", os.urandom(1 << 20))
    downloads, breaks = [], 3

    def truncate(method: str, path: str) -> str | None:
        if method == "GET" and path.endswith("-backup"):
            downloads.append(path)
            return "truncated body" if len(downloads) <= breaks else None
        return None

    assert run_commands(f"backup {kv_cluster.endpoint(1)} {url}-backup", patience_s=0, timeout_s=WAIT_S)[0] == [0]
    proxy.fault = truncate
    command = f"restore {url}-backup --data-dir {tmp_path}/new"
    statuses, output = run_commands(command, patience_s=0, timeout_s=WAIT_S)  # no attempt may count as failed
    assert (statuses, "has 24 keys" in output) == ([0], True)
    assert len(proxy.range_starts) == breaks
    assert all(earlier < later for earlier, later in pairwise([0, *proxy.range_starts]))


@needs_s3
@pytest.mark.parametrize(
    ("command", "method", "suffix", "signal_number", "status"),
    [
        ("restore {url} --data-dir {new}", "GET", ".log", signal.SIGINT, -signal.SIGINT),
        ("spans {url} --verify", "GET", ".base", signal.SIGTERM, -signal.SIGTERM),
        ("backup {endpoint} {url}-backup", "PUT", "-backup", signal.SIGTERM, -signal.SIGTERM),
        ("archive {endpoint} {url}", "GET", ".base", signal.SIGTERM, 0),
    ],
)
def test_signal_ends_a_command_whose_storage_hangs(
    kv_cluster, archive, proxy, tmp_path, *, command, method, suffix, signal_number, status
):
    is_hanging = Event()

    def hang(actual_method: str, path: str) -> str | None:
        if actual_method == method and path.endswith(suffix):
            is_hanging.set()
        return "hang" if is_hanging.is_set() else None

    proxy.fault = hang
    (scratch := tmp_path / "scratch").mkdir()
    arguments = command.format(url=archive, new=scratch / "new", endpoint=kv_cluster.endpoint(1)).split()
    with started(*arguments, TMPDIR=str(scratch)) as process:
        while not is_hanging.wait(0.1):
            assert process.poll() is None, process.stderr.read()
        process.send_signal(signal_number)
        errors = process.communicate(timeout=WAIT_S)[1]
    left = {path.name for path in scratch.rglob("*")}
    expected = {"new", RESTORE_MARKER} if command.startswith("restore") else set()
    assert (process.returncode, "Traceback" in errors, left) == (status, False, expected), errors


def fail_at_first(proxy: Proxy, fault: str, times: int, pattern: str = "") -> list[str]:
    """Answer the next `times` requests whose method and path match `pattern` with `fault`, and list those requests."""
    failed = []

    def fail(method: str, path: str) -> str | None:
        if not re.search(pattern, f"{method} {path}") or len(failed) >= times:
            return None
        failed.append(path)
        return fault

    proxy.fault = fail
    return failed


def unfinished_uploads(url: str) -> list[str]:
    name, _, prefix = url.removeprefix("s3://").partition("/")
    uploads = boto3.Session().client("s3").list_multipart_uploads(Bucket=name).get("Uploads", ())
    return [upload["Key"].removeprefix(prefix) for upload in uploads if upload["Key"].startswith(prefix)]


@needs_s3
@pytest.mark.parametrize("fault", ["bare 404", "404 page", "web page"])
def test_answer_of_a_gateway_is_not_taken_for_a_missing_or_altered_file(proxy, url, fault):
    location = Location(url)
    location.write("name", b"content")
    requests = {
        lambda: location.read("name"): b"content",
        lambda: location.read_range("name", 1, 3): b"on",
        lambda: location.size("name"): 7,
        lambda: [*location.versions()]: ["name"],
        location.is_directory: True,
        lambda: location.read("other"): None,
        lambda: location.size("other"): None,
    }
    for request, expected in requests.items():
        failed = fail_at_first(proxy, fault, 2)
        assert (request(), len(failed)) == (expected, 2)


@needs_s3
def test_missing_bucket_is_not_taken_for_an_empty_one(bucket):
    with pytest.raises(StorageRefused, match="NoSuchBucket"):
        Location(f"{bucket}-typo/prefix").versions()


@needs_s3
@pytest.mark.parametrize("fault", ["403", "expired", "501"])
def test_refusal_is_not_retried(proxy, url, fault):
    failed = fail_at_first(proxy, fault, 2)
    with pytest.raises(StorageRefused):
        Location(url).write("name", b"content")
    assert len(failed) == 1


@needs_s3
@pytest.mark.parametrize("megabytes", [1, 17])
def test_part_that_was_damaged_on_its_way_is_sent_again(proxy, url, megabytes):
    failed = fail_at_first(proxy, "bad digest", 1, "PUT")
    Location(url).write("name", content := os.urandom(megabytes << 20))
    assert (len(failed), Location(url).read("name") == content) == (1, True)


@needs_s3
def test_job_that_may_only_write_is_told_what_a_service_without_conditions_needs(kv_cluster, proxy, url):
    command = f"backup {kv_cluster.endpoint(1)} {url}/backup.db"
    proxy.fault = lambda method, _path: "403" if method == "GET" else None
    assert run_commands(command.replace(".db", "-1.db"), timeout_s=WAIT_S)[0] == [0]
    proxy.refuses_conditions = True
    statuses, output = run_commands(command, timeout_s=WAIT_S)
    assert (statuses, "GetObject" in output) == ([ExitCode.FAILED], True)
    proxy.fault = lambda _method, _path: None
    assert run_commands(command, f"check {url}/backup.db", timeout_s=WAIT_S)[0] == [0, 0]


@needs_s3
def test_empty_object_and_range_beyond_the_end(url):
    location = Location(url)
    location.write("name", b"")
    assert (location.size("name"), location.read("name"), location.read_range("name", 5, 9)) == (0, b"", b"")


@needs_s3
def test_bucket_without_start_after_is_listed_from_its_start(proxy, url):
    location = Location(url)
    for name in "abc":
        location.write(name, b"content")
    failed = fail_at_first(proxy, "501", 100, "start-after")
    assert ([*location.versions("a")], len(failed)) == (["b", "c"], 1)


@needs_s3
def test_slow_completion_of_an_upload_is_awaited(proxy, url, monkeypatch):
    monkeypatch.setattr("kvstore.admin.remote.bucket.FIRST_TIMEOUT_S", 0.2)
    monkeypatch.setattr("kvstore.admin.remote.bucket.TIMEOUT_S", 1)
    completions = []

    def delay(method: str, path: str) -> None:
        if method == "POST" and "uploadId" in path:
            completions.append(path)
            proxy.closed.wait(1.5)

    proxy.fault = delay
    (location := Location(url)).write("name", bytes(17 << 20))
    assert (location.size("name"), len(completions)) == (17 << 20, 1)


@needs_s3
@pytest.mark.parametrize(("megabytes", "request_pattern"), [(1, "PUT"), (17, "POST.*uploadId")])
def test_create_replaces_nothing_and_recognizes_its_own_object(proxy, url, tmp_path, megabytes, request_pattern):
    location, file = Location(url), tmp_path / "file"
    file.write_bytes(first := b"a" * (megabytes << 20))
    lost = fail_at_first(proxy, "lost answer", 1, request_pattern)
    assert (location.create("name", file), len(lost)) == (True, 1)
    file.write_bytes(b"b" * (megabytes << 20))
    assert not location.create("name", file)
    assert (location.read("name") == first, unfinished_uploads(url)) == (True, [])


@needs_s3
def test_upload_does_not_hold_the_file_in_memory(url, tmp_path):
    location = Location(url)
    (file := tmp_path / "file").write_bytes(bytes(60 << 20))
    tracemalloc.start()
    try:
        location.write("name", file)
        assert tracemalloc.get_traced_memory()[1] < 30 << 20
    finally:
        tracemalloc.stop()


@needs_s3
@pytest.mark.parametrize(
    ("command", "signal_number"), [("backup", signal.SIGTERM), ("archive", signal.SIGTERM), ("archive", signal.SIGKILL)]
)
def test_parts_of_a_stopped_upload_are_discarded(kv_cluster, kv_client, proxy, url, *, command, signal_number):
    for number in range(17):
        kv_client.put(f"k{number}", os.urandom(1 << 20))
    others = [f"/{name}" for name in ("another program's", f"below/{0:016}.base")]
    for name in others:
        boto3.Session().client("s3").create_multipart_upload(Bucket="test", Key=url.removeprefix("s3://test/") + name)
    failed = fail_at_first(proxy, "hang", 1, "partNumber=2")
    with started(command, kv_cluster.endpoint(1), f"{url}/backup.db" if command == "backup" else url) as process:
        block_until(lambda: failed)
        assert len(unfinished_uploads(url)) == len(others) + 1
        process.send_signal(signal_number)
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    if signal_number == signal.SIGKILL:
        with rigged(kv_client, url) as successor:
            successor.start()
    assert sorted(unfinished_uploads(url)) == others


@needs_s3
def test_endpoint_in_the_settings_of_fsspec_is_not_silently_ignored(url, monkeypatch):
    monkeypatch.setitem(fsspec.config.conf, "s3", {"endpoint_url": os.environ["AWS_ENDPOINT_URL"]})
    with pytest.raises(AdminError, match="endpoint_url"):
        Location(url)


def test_metrics_listen_on_ipv4_and_ipv6(kv_cluster, tmp_path):
    port = free_base_port(nodes=1)
    with started("archive", kv_cluster.endpoint(1), tmp_path / "archive", "--metrics-port", int(port)) as archiver:
        assert any("saved a base" in line for line in archiver.stderr)
        for host in ("127.0.0.1", "[::1]") if has_ipv6_loopback() else ("127.0.0.1",):
            assert scrape(f"{host}:{int(port)}")("kvstore_archive_keep_seconds") == 48 * 3600


def has_ipv6_loopback() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("url", ["s3://bucket", "gs://backup.db", "sftp://host", "file://name", "file:///name"])
def test_url_without_a_directory_and_a_file_is_not_taken_for_a_local_path(url):
    with pytest.raises(AdminError, match="and then a file"):
        split_url(url, print, print)
    with pytest.raises(AdminError, match="and then a file"), fetched(url, print, print):
        pass
