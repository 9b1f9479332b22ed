"""`kvstore-etcd` translates etcd's flags and rejects those that are unsafe to ignore.

The `config_or_exit_status` fixture runs `main` with the given flags and environment variables, but starts no server.
Members are numbered from 1 in the order of their names, which gives their node ids.
"""

import stat
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.acceptor_log.directory import RESTORE_MARKER, DataDirectory
from kvstore.cli.etcd import command, main
from kvstore.net.tls.authority import Authority
from kvstore.server.config.server_config import Address
from tests.waiting import WAIT_S


def test_defaults(config_or_exit_status):
    config = config_or_exit_status(main)
    assert (config.node_id, config.name, str(config.data_dir)) == (1, "default", "default.etcd")
    assert config.peers == {1: Address("localhost", 2380)}
    assert (str(config.listen_client), config.advertise_client) == ("localhost:2379", "http://localhost:2379")


def test_typical_cluster_member_flags(config_or_exit_status, monkeypatch, tmp_path):
    (tmp_path / "data").mkdir(mode=0o755)
    monkeypatch.setenv("ETCD_INITIAL_CLUSTER_TOKEN", "ours")
    cluster = "b=http://10.0.0.2:2380,a=http://10.0.0.1:2380,c=http://10.0.0.3:2380"
    config = config_or_exit_status(
        main,
        *("-name", "b", "--data-dir", "data", "--enable-v2=true", "--pre-vote", "--logger", "zap"),
        *("--listen-client-urls", "http://127.0.0.1:2379,http://10.0.0.2:2379"),
        *("--advertise-client-urls", "http://10.0.0.2:2379", "--listen-peer-urls=http://0.0.0.0:2380"),
        *("--initial-advertise-peer-urls", "http://10.0.0.2:2380", "--initial-cluster", cluster),
        *("--initial-cluster-state", "new", "--heartbeat-interval", "50", "--election-timeout", "500"),
        *("--auto-compaction-retention", "2", "--experimental-watch-progress-notify-interval", "5s"),
    )
    assert (config.node_id, config.name, config.cluster_token) == (2, "b", "ours")
    assert config.peers == {n: Address(f"10.0.0.{n}", 2380) for n in (1, 2, 3)}
    assert config.listen_client == Address("127.0.0.1", 2379)
    assert config.extra_listen_client == (Address("10.0.0.2", 2379),)
    assert config.listen_peer == Address("0.0.0.0", 2380)
    assert (config.heartbeat_ms, config.election_timeout_ms) == (50, 500)
    assert (config.auto_compaction.seconds, config.watch_progress_interval_s) == (7200, 5)


@pytest.mark.parametrize(
    ("arguments", "fragments"),
    [
        (["--name", "x", "--initial-cluster", "a=http://h:1"], ["--name x", "lists a"]),
        (["--name", "a", "--initial-cluster", "a=http://h:1,a=http://h:2"], ["lists a twice"]),
        (["--listen-client-urls", "https://h:1"], ["--listen-client-urls", "https://h:1", "TLS"]),
        (["--listen-peer-urls", "http://h:1,https://h:2"], ["--listen-peer-urls", "same scheme"]),
        (["--initial-advertise-peer-urls", "http://h:1,http://i:1"], ["2 URLs"]),
        (["--initial-advertise-peer-urls", "http://h:1"], ["no data", "--initial-cluster"]),
        (["--initial-cluster", ""], ["lists nobody"]),
        (["--initial-cluster-state", "existing"], ["existing", "default.etcd"]),
        (["--client-cert-auth", "--name", "a"], ["--client-cert-auth"]),
        (["--trusted-ca-file=ca.pem"], ["--trusted-ca-file needs --cert-file and --key-file"]),
        (["--listen-peer-urls=https://h:1"], ["needs --peer-cert-file"]),
        (["--initial-advertise-peer-urls=https://h:1"], ["same scheme"]),
        (["--peer-auto-tls"], ["kv-admin certs"]),
        (["--no-such-flag"], ["--no-such-flag"]),
    ],
)
def test_unsupported_flag_is_rejected(config_or_exit_status, capfd, arguments, fragments):
    assert config_or_exit_status(main, *arguments) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("kvstore-etcd: ")
    assert all(fragment in line for fragment in fragments), line


@pytest.mark.parametrize("planted", ["state.db", "kvstore-member"])
def test_link_in_a_sticky_data_directory_is_not_followed(config_or_exit_status, tmp_path, planted):
    shared, elsewhere = tmp_path / "shared", tmp_path / "elsewhere"
    for directory in (shared, elsewhere):
        directory.mkdir()
        directory.chmod(0o1777)
    (shared / planted).symlink_to(elsewhere)
    assert config_or_exit_status(main, "--data-dir", "shared") in (1, 2)
    assert not any(elsewhere.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("first_mode", [0o700, 0o1777], ids=oct)
@pytest.mark.parametrize("mode", [0o700, 0o755, 0o775, 0o2770, 0o777, 0o1777, 0o3777], ids=oct)
def test_data_is_found_after_a_change_of_mode(config_or_exit_status, capfd, tmp_path, first_mode, mode):
    (given := tmp_path / "data").mkdir()
    given.chmod(first_mode)
    directory = DataDirectory(config_or_exit_status(main, "--data-dir=data").data_dir)
    directory.state.touch()
    given.chmod(mode)
    # Any user could replace the files, or add one beside them, unless the sticky bit protects a private subdirectory.
    if mode & stat.S_IWOTH and not mode & first_mode & stat.S_ISVTX:
        assert config_or_exit_status(main, "--data-dir=data") == 2
        assert "chmod go-w" in capfd.readouterr().err
        given.chmod(mode & ~0o022)
    assert config_or_exit_status(main, "--data-dir=data").data_dir == directory.path


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.parametrize("mode", [0o1777, 0o1755], ids=oct)
@pytest.mark.parametrize(("inner", "advice"), [("kvstore-member", "data/kvstore-member"), ("member", "import-etcd")])
def test_kv_server_founds_no_cluster_beside_the_data(tmp_path, mode, inner, advice):
    given = tmp_path / "data"
    DataDirectory(given / inner).state.touch()
    given.chmod(mode)
    command = [sys.executable, "-m", "kvstore.cli.server", f"--data-dir={given}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert result.returncode != 0
    assert advice in result.stderr
    assert [path.name for path in given.iterdir()] == [inner]


def test_version_output_matches_etcd(config_or_exit_status, capsys):
    assert config_or_exit_status(main, "--version") == 0
    assert capsys.readouterr().out.splitlines()[0] == "etcd Version: 3.6.0"


def test_both_wildcards_share_one_socket_and_are_not_advertised(config_or_exit_status):
    urls = "http://0.0.0.0:2379,http://[::]:2379"
    flags = (f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}")
    config = config_or_exit_status(main, *flags, "--initial-cluster=default=http://db1:2380")
    assert (config.extra_listen_client, config.advertise_client) == ((), "http://db1:2379")


def test_every_etcd_flag_is_declared_once_and_has_its_variable():
    declared = [(flag, parameter.name) for parameter in command.params for flag in parameter.opts]
    _heading, _, flags = Path(__file__).with_name("etcd_flags.txt").read_text().partition("\n")
    for flag in flags.split():
        name = flag.removeprefix("experimental-")
        # The name of a flag's environment variable is derived from the name of its parameter.
        assert declared.count((f"--{name}", name.replace("-", "_"))) == 1, flag


def test_variables_take_effect_or_are_reported(config_or_exit_status, capfd):
    config = config_or_exit_status(
        main,
        *("--max-txn-ops=1000", "--proxy=off", "--force-new-cluster=false", "--experimental-initial-corrupt-check"),
        ETCD_MAX_REQUEST_BYTES="9000000",
        ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL="5s",
        ETCD_SNAPSHOT_COUNT="5",
        ETCD_MISSPELT="1",
        ETCD_VERSION="3.5.0",  # set by many container images
    )
    assert (config.txn_operations_max, config.request_bytes_max, config.watch_progress_interval_s) == (1000, 9000000, 5)
    assert (config.auto_compaction.seconds, config.auto_compaction.revisions) == (None, None)
    log = capfd.readouterr().err
    assert all(name in log for name in ("initial-corrupt-check", "snapshot-count", "ETCD_MISSPELT"))
    assert config_or_exit_status(main, ETCD_FORCE_NEW_CLUSTER="true") == 2
    assert "kv-admin force-new-cluster" in capfd.readouterr().err


def test_config_file_replaces_flags_and_variables(config_or_exit_status, tmp_path, capfd):
    (tmp_path / "etcd.yaml").write_text("""
        name: a
        data-dir:
        max-txn-ops: 500
        auto-compaction-retention: 1
        experimental-watch-progress-notify-interval: 5000000000
        log-outputs: [stderr]
        proxy: off
        peer-transport-security: {cert-file: , client-cert-auth: false, auto-tls: false}
    """)
    config = config_or_exit_status(main, "--name=b", ETCD_CONFIG_FILE="etcd.yaml", ETCD_DATA_DIR="other")
    assert (config.name, str(config.data_dir), config.txn_operations_max) == ("a", "a.etcd", 500)
    assert (config.auto_compaction.seconds, config.watch_progress_interval_s) == (3600, 5)
    assert "flags=name,data-dir" in capfd.readouterr().err  # the log names the settings that were ignored


@pytest.mark.parametrize("text", ["[", "- a", "max-txn-ops: many", "socket-options: 1", "discovery-srv: example.com"])
def test_invalid_config_file(config_or_exit_status, tmp_path, capfd, text):
    (tmp_path / "etcd.yaml").write_text(text)
    assert config_or_exit_status(main, "--config-file=etcd.yaml") == 2
    assert len(capfd.readouterr().err.splitlines()) == 1


def test_data_directory_of_etcd_does_not_start_an_empty_cluster(config_or_exit_status, tmp_path, capfd):
    (tmp_path / "default.etcd/member").mkdir(parents=True)
    assert config_or_exit_status(main) == 2
    assert "import-etcd" in capfd.readouterr().err


@pytest.fixture
def restored(tmp_path) -> None:
    """Give the default data directory the files that it has after the restore in a migration from etcd."""
    directory = DataDirectory(tmp_path / "default.etcd")
    directory.state.write_text("restored")
    for name in (RESTORE_MARKER, "member"):
        (directory.path / name).touch()


@pytest.mark.usefixtures("restored")
@pytest.mark.parametrize("address", ["10.0.0.1:2380", "0.0.0.0:2380", "127.0.0.2:2380", "localhost:22380"])
def test_restored_member_with_a_peer_listener_needs_the_member_list(config_or_exit_status, capfd, address):
    listen = f"--listen-peer-urls=http://{address}"
    assert config_or_exit_status(main, listen) == 2
    assert "pass --initial-cluster" in capfd.readouterr().err
    assert len(config_or_exit_status(main, listen, "--initial-cluster=default=http://10.0.0.1:2380").peers) == 1
    assert len(config_or_exit_status(main, listen, "--data-dir=throwaway").peers) == 1


@pytest.mark.usefixtures("restored")
def test_restored_single_node_starts_with_the_default_peer_urls(config_or_exit_status):
    assert len(config_or_exit_status(main, "--listen-client-urls=http://0.0.0.0:2379").peers) == 1


@pytest.mark.usefixtures("restored")
@pytest.mark.parametrize("flags", [[], ["--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:2"]])
def test_restored_member_is_told_to_start_a_new_cluster(config_or_exit_status, capfd, flags):
    assert config_or_exit_status(main, *flags, "--initial-cluster-state=existing") != 0
    assert "--initial-cluster-state new" in capfd.readouterr().err
    assert config_or_exit_status(main, *flags, "--initial-cluster-state=new").may_bootstrap


@pytest.mark.parametrize("number", ["8.589934592e+09", "8.589934592e9", "8589934592e0", "8589934592.0"])
def test_yaml_integer_may_be_written_as_a_float(config_or_exit_status, tmp_path, number):
    (tmp_path / "etcd.yml").write_text(f"quota-backend-bytes: {number}\nname: 1e3")
    config = config_or_exit_status(main, "--config-file=etcd.yml")
    assert (config.quota_bytes, config.name) == (8 << 30, "1e3")


def test_values_that_only_etcd_accepts_are_adjusted_with_a_warning(config_or_exit_status, capfd):
    config = config_or_exit_status(
        main, "--max-request-bytes=104857600", "--auto-compaction-mode=revision", "--auto-compaction-retention=5m"
    )
    assert (config.request_bytes_max, config.auto_compaction.revisions) == (32 << 20, 300 * 10**9)
    log = capfd.readouterr().err
    assert "104857600 is lowered" in log
    assert "5m keeps 300000000000 revisions" in log


@pytest.mark.parametrize(
    ("argument", "field", "applied"),
    [
        ("--max-txn-ops 100000", "txn_operations_max", 40000),
        ("--watch-progress-notify-interval 10ms", "watch_progress_interval_s", 0.1),
        ("--watch-progress-notify-interval 0", "watch_progress_interval_s", 600),
        ("--watch-progress-notify-interval 0s", "watch_progress_interval_s", 600),
    ],
)
def test_value_out_of_range_is_adjusted_with_a_warning(config_or_exit_status, capfd, argument, field, applied):
    assert getattr(config_or_exit_status(main, *argument.split()), field) == applied
    assert argument in capfd.readouterr().err


@pytest.mark.parametrize(("mode", "scheme"), [("allow", "http"), ("prefer", "https")])
def test_peer_tls_mode_uses_certificates_with_http_urls(config_or_exit_status, tmp_path, mode, scheme):
    authority = Authority.create(tmp_path / "certs")
    (cert, key), ca = authority.issue_node(1, ["10.0.0.1"]), authority.directory.ca.cert
    files = (f"--peer-cert-file={cert}", f"--peer-key-file={key}", f"--peer-trusted-ca-file={ca}")
    config = config_or_exit_status(main, *files, "--peer-tls-mode", mode, "--listen-peer-urls=http://10.0.0.1:2380")
    assert (config.peer_tls.accepts_plaintext, config.peer_scheme) == (True, scheme)
    assert config.exposed_plaintext_addresses() == [Address("10.0.0.1", 2380)]
    assert config_or_exit_status(main, "--peer-tls-mode", mode) == 2
    assert config_or_exit_status(main, *files, "--peer-tls-mode=require") == 2, "the default URLs are http://"


def test_auto_tls_is_ignored_beside_certificates(config_or_exit_status):
    client = ("--auto-tls", "--cert-file=c", "--key-file=k")
    peer = ("--peer-auto-tls", "--peer-cert-file=c", "--peer-key-file=k", "--peer-trusted-ca-file=a")
    assert config_or_exit_status(main, *client, *peer).client_tls.cert_file == Path("c")
    assert config_or_exit_status(main, *client, "--peer-auto-tls") == 2


@pytest.mark.parametrize(
    "flags",
    [
        "--listen-client-urls=https://h:1,http://h:1",
        "--listen-client-urls=http://h:1,https://h:1/",
        "--listen-client-urls=https://0.0.0.0:1,http://[::]:1",
        "--listen-client-urls=https://h:1 --listen-client-http-urls=http://h:1",
        "--listen-metrics-urls=https://h:1,http://h:1",
    ],
)
def test_port_with_both_schemes_is_refused(config_or_exit_status, capfd, flags):
    assert config_or_exit_status(main, "--cert-file=c", "--key-file=k", *flags.split()) == 2
    assert "both https:// and http://" in capfd.readouterr().err
