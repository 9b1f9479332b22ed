"""Node configuration: parses and validates the settings from flags, environment variables and a TOML file.

`ServerConfig.build` first collects the settings in a mutable namespace, called `given` throughout this module. The
`_resolve_*` functions then replace the raw values in `given` by parsed values, and add the derived fields. Finally,
`given` becomes the frozen `ServerConfig`.
"""

import errno
import math
import os
import re
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
from kvcommon.durations import parse_seconds

from kvstore.acceptor_log.opening import read_node_id, try_read_meta
from kvstore.acceptor_log.space import VOLUME_ADVICE
from kvstore.api.auth.tokens import TOKEN_TTL_S
from kvstore.callers import MEMORY_BYTES_MAX
from kvstore.net import is_wildcard
from kvstore.net.tls import TlsConfig
from kvstore.paxos.types import NODE_ID_MAX, NodeId
from kvstore.replica.config import LOG_BYTES_MAX, LOG_SLOTS_MAX, HistoryRetention
from kvstore.server.config.addresses import DEFAULT_PEER, Address, advertised_urls, default_host, parse_client_urls
from kvstore.server.config.peer_list import default_client_port, parse_peers, resolve_peers
from kvstore.server.config.settings import ConfigError, pop_fields, setting
from kvstore.server.monitoring.logs import LogFormat
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX, TXN_OPERATIONS_MAX, TXN_TOTAL_OPERATIONS_MAX
from kvstore.system.safe_paths import open_unplanted

__all__ = ["Address", "ConfigError", "ServerConfig"]

QUOTA_BYTES = 8 << 30
REQUEST_BYTES_LIMIT = 32 << 20  # half of the largest message between peers
RETENTION_HELP = (
    "How much history of the keys to keep. In periodic mode, give a duration such as 30m (a bare number means "
    "hours). In revision mode, give a number of revisions. 0 disables auto-compaction."
)
WATCH_PROGRESS_INTERVAL = "10m"
WATCH_PROGRESS_HELP = "Interval between progress notifications on idle watches, such as 5s. At least 100ms."

_DEFAULT_RETENTION_BY_MODE = {"periodic": "1h", "revision": "1000000"}
# Without --auto-compaction-retention, a node keeps up to this much history, even if it is older than the default
# retention above. This size amounts to at most 275,000 rows, which add less than a second to the start-up time.
_QUIET_HISTORY_MIB = 32


def parse_duration(text: str, *, flag: str) -> float:
    """Convert a duration such as `1h30m` to seconds, or raise a `ConfigError` that mentions `flag`."""
    if text == "0":
        return 0.0
    seconds = parse_seconds(text)
    if seconds is None:
        raise ConfigError(f"{flag}: {text!r} is not a duration such as 90m, 1h30m or 24h")
    if seconds >= 2**64:
        raise ConfigError(f"{flag}: {text!r} is too long a duration")
    return seconds


def _parse_quota(size_bytes: int, **_: str) -> int | None:
    """Return the quota in bytes. A value of 0 or less disables the quota, and becomes None."""
    return size_bytes if size_bytes > 0 else None


def _parse_threshold(text: str, *, flag: str) -> float:
    """Convert a duration to seconds. A duration of 0 means "never", and becomes inf."""
    return parse_duration(text, flag=flag) or math.inf


def _parse_progress_interval(text: str, *, flag: str) -> float:
    interval_s = parse_duration(text, flag=flag)
    if interval_s < 0.1:
        raise ConfigError(f"{flag} ({text}) must be at least 100ms")
    return interval_s


def _check_audit_log(text: str, *, flag: str) -> Path:
    """Return the path if it can be written, creating the file if necessary. Otherwise raise `ConfigError`."""
    path = Path(text)
    try:
        if path != Path("-"):
            descriptor = open_unplanted(path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK)
            os.close(descriptor)
    except OSError as error:
        is_pipe_without_reader = error.errno == errno.ENXIO and path.is_fifo()
        if not is_pipe_without_reader:
            raise ConfigError(f"{flag}: cannot write {path}: {error.strerror}") from None
    return path


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """The validated settings of one node, which `build` creates. Each `setting` is a flag."""

    # Membership and addresses. These depend on each other, so `_resolve_addresses` completes them.
    node_id: NodeId = setting(
        None, "Id of this node, starting at 1. Required with --peers or --join.", name="id", type=int, metavar="N"
    )
    peers: dict[NodeId, Address] = setting(  # holds only this node if --peers is omitted
        None,
        "Addresses at which the initial members of a new cluster reach each other. Give every node the same list. "
        "Entries without ids are numbered from 1. For a one-node cluster, the id is required, as in 1=db1:2380. The "
        "list may omit this node if --listen-peer gives its address. After the first start, the node uses the stored "
        "addresses of the other members. The node always takes its own ports from its flags, so keep passing --peers "
        "or --listen-peer.  [default: 1=127.0.0.1:2380, unless another flag gives this node a peer address]",
        metavar="[ID=]HOST:PORT,...",
    )
    join: tuple[Address, ...] = setting(
        None,
        "Client endpoints of a running cluster to join. The node fetches a snapshot, and votes once it has caught "
        "up. You can restart the node with the same command. If the cluster has authentication but no TLS, the node "
        "is not allowed to read the member list from these endpoints. In that case, also pass --peer-addresses with "
        "the id and peer address of a running member.",
        metavar="HOST:PORT,...",
    )
    learner: bool = setting(False, "Join as a read replica, which does not vote until it is promoted.")
    replace: bool = setting(
        False,
        "Start with an empty data directory, and take the place of the failed member with this --id. That member's "
        "old data directory can never be used again. Needs an absolute --data-dir.",
    )
    auto_join: bool = setting(
        False,
        "Choose automatically between founding and joining a cluster, for orchestrators such as Kubernetes. If no "
        "node in --peers has data, the nodes form a new cluster. Otherwise a node without data joins the existing "
        "cluster. If a failed member has the same --id, the node replaces that member. A replacement must run at the "
        "member's peer address, which you can change with 'kv-client member update'. Keep --peers complete: an "
        "outdated list can create a second cluster. A node that is removed or replaced idles instead of exiting. At "
        "its next start it joins again, even if you removed it on purpose. Needs an absolute --data-dir.",
    )
    listen_client: Address = setting(
        None,
        "Addresses to listen on for clients: HOST:PORT, or unix://PATH for a socket that only this user can open. The "
        "default is this node's peer address with the port minus 1, so db1:2380 gives db1:2379. If two nodes on one "
        "host have consecutive peer ports, such as 5001 and 5002, the default port is instead 2379 for node 1, 2389 "
        "for node 2 and so on. Without --id, the default host is 127.0.0.1.",
        metavar="ADDRESS,...",
    )
    listen_peer: Address | None = setting(
        None,
        "Address to listen on for peers.  [default: from --advertise-peer or --peers; none for a single node that "
        "serves only Unix sockets]",
        metavar="HOST:PORT",
    )
    given_advertise_peer: str | None = setting(
        None,
        "Address at which peers reach this node. If it changes, tell the other members with 'kv-client member "
        "update'.  [default: this node's entry in --peers, or else --listen-peer]",
        name="advertise_peer",
        metavar="HOST:PORT",
    )
    peer_addresses: dict[NodeId, Address] = setting(
        None,
        "Peer addresses that override the member list. Use this flag for members that have moved, until the list has "
        "been updated, or if --join cannot read the list. An entry for this node acts as --advertise-peer.",
        metavar="ID=HOST:PORT,...",
    )
    advertise_client: str = setting(
        None,
        "URLs that the member list gives to clients for this node. A wildcard host such as 0.0.0.0 is replaced by "
        "this machine's address.  [default: from --listen-client]",
        metavar="URL,...",
    )
    listen_metrics: tuple[Address, ...] = setting(
        None,
        "Further URLs that serve only /metrics, /health, /livez, /readyz and /version.",
        name="listen_metrics_urls",
        metavar="URL,...",
        programs="both",
    )
    metrics_folder_names: bool = setting(
        False,
        "Name the folders that have quotas in /metrics, which needs no login. Otherwise a node with authentication, "
        "TLS or --listen-metrics-urls only numbers them.",
    )
    metrics_user_names: bool = setting(
        False, "Name the busiest users in /metrics, which needs no login. Otherwise the node only numbers them."
    )
    data_dir: Path = setting(None, "Data directory, created with mode 0700.  [default: kv-data/ID]", metavar="DIR")
    require_init: bool = setting(
        False,
        "Make the node wait if its data directory is empty, in case the volume is not mounted yet. The node starts "
        "when the directory has data, or when you create a file named init in it. The node deletes that file once "
        "it is a member. The directory itself must exist. With --auto-join, the node needs the file only to form a "
        "new cluster, and not to join a running cluster.",
    )
    insecure: bool = setting(
        False,
        "Allow listening without TLS on addresses other than loopback, and serve clients on other hosts that have "
        "neither a certificate nor a login.",
    )

    # Consensus
    heartbeat_ms: int = setting(100, "Heartbeat interval in milliseconds.")
    election_timeout_ms: int = setting(1000, "Election timeout in milliseconds. At least 3 times --heartbeat-ms.")
    leader_priority: int = setting(
        1,
        "How strongly this node is preferred as the leader. The leadership moves to the healthy, caught-up voter "
        "with the highest priority. With 0, this node leads only while no other voter can.",
        type=click.IntRange(min=0, max=2**32 - 1),
    )
    log_retention_slots: int = setting(
        LOG_SLOTS_MAX,
        "Number of decided slots (log entries) to keep, so that lagging followers can catch up without a snapshot.",
        type=click.IntRange(min=100),
    )
    log_retention_mib: int = setting(
        LOG_BYTES_MAX >> 20, "Size limit of the retained log in MiB.", type=click.IntRange(min=1)
    )

    # Storage
    auto_compaction_mode: str = setting(
        "periodic",
        "Whether --auto-compaction-retention is an age (periodic) or a number of revisions (revision).",
        type=click.Choice(list(_DEFAULT_RETENTION_BY_MODE)),
        programs="both",
    )
    auto_compaction: HistoryRetention = setting(
        None,
        f"{RETENTION_HELP} Without this flag, the node keeps the default amount or the last {_QUIET_HISTORY_MIB} MiB "
        "of history, whichever is more, but compacts early if a quota is about to run out.  [default: "
        f"{_DEFAULT_RETENTION_BY_MODE['periodic']}, or {_DEFAULT_RETENTION_BY_MODE['revision']} revisions]",
        name="auto_compaction_retention",
        metavar="DURATION|N",
    )
    quota_bytes: int | None = setting(
        QUOTA_BYTES,
        "Quota in bytes for keys, values, history and leases. Above it, the NOSPACE alarm is raised and writes that "
        f"add data are rejected. The data volume needs {VOLUME_ADVICE}. 0 disables the quota.",
        name="quota_backend_bytes",
        parse=_parse_quota,
    )
    index_quota_bytes: int | None = setting(
        2 << 30,  # enough for about 8 million keys of 50 bytes
        "Quota in bytes for the in-memory index of the keys, in which each key takes 210 bytes plus its length. "
        "Above it, the NOSPACE alarm is raised. 0 disables the quota.",
        name="quota_index_bytes",
        parse=_parse_quota,
        programs="both",
    )
    disk_free_min_bytes: int = setting(
        64,
        "Minimum free disk space in MiB. A leader with less space hands the leadership to a healthier voter, if "
        "there is one. A follower with less space reports that it is not ready, if a majority of the voters is "
        "healthy. The NOSPACE alarm is raised while the voters with enough space are not a majority.",
        name="disk_free_min_mib",
        parse=lambda mib, **_: max(0, mib) << 20,
    )

    # Clients
    request_bytes_max: int = setting(
        REQUEST_BYTES_MAX,
        "Size of the largest write that this node accepts.",
        name="max_request_bytes",
        type=click.IntRange(1, REQUEST_BYTES_LIMIT),
        programs="both",
    )
    client_memory_max_bytes: int = setting(
        MEMORY_BYTES_MAX,
        "Limit on the memory that this node uses for all clients together. At the limit, clients are slowed down.",
        name="max_client_memory_bytes",
        type=click.IntRange(min=128 << 20),
        programs="both",
    )
    txn_operations_max: int = setting(
        TXN_OPERATIONS_MAX,
        "Maximum number of compares, and of operations per branch, in a transaction sent to this node.",
        name="max_txn_ops",
        type=click.IntRange(1, TXN_TOTAL_OPERATIONS_MAX),
        programs="both",
    )
    watch_progress_interval_s: float = setting(
        WATCH_PROGRESS_INTERVAL,
        WATCH_PROGRESS_HELP,
        name="watch_progress_interval",
        metavar="DURATION",
        parse=_parse_progress_interval,
    )
    auth_token_ttl_s: int = setting(
        TOKEN_TTL_S,
        "How long an auth token stays valid without being used.",
        name="auth_token_ttl",
        type=click.IntRange(1, 10**9),
        metavar="SECONDS",
        programs="both",
    )
    host_whitelist: str = setting(
        "",
        "Additional host names under which browsers may call the API without TLS, or * for any name. IP addresses, "
        "localhost and the advertised names always work. Clients other than browsers are not checked.",
        metavar="HOST,...",
        show_default=False,
        programs="both",
    )

    # Logs
    audit_log: Path | None = setting(
        None,
        "File that records logins, denials and administrative calls, or - for standard error.",
        type=click.Path(dir_okay=False),
        show_default="audit.log in the data directory",
        parse=_check_audit_log,
        programs="both",
    )
    slow_request_s: float = setting(
        "300ms",
        "Log requests that take longer than this, with the time spent in each stage. 0 disables this warning.",
        name="warning_unary_request_duration",
        metavar="DURATION",
        parse=_parse_threshold,
        programs="both",
    )
    slow_apply_s: float = setting(
        "100ms",
        "Log when applying decided writes blocks the node for longer than this. 0 disables this warning.",
        name="warning_apply_duration",
        metavar="DURATION",
        parse=_parse_threshold,
        programs="kvstore-etcd",
    )
    log_level: str = setting(
        "info",
        "Lowest level to log to standard error.",
        type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    )
    log_format: LogFormat = setting(
        "text", "Log as key=value text, or as JSON lines.", type=click.Choice(["text", "json"])
    )

    # For programs that start a node
    embedded_socket: Address | None = setting(
        None, "Also serve this socket, and open no port by default.", parse=Address.parse_listener, hidden=True
    )
    owners_dir: Path | None = setting(
        None, "Stop once no process holds this directory.", type=click.Path(exists=True, path_type=Path), hidden=True
    )
    hold_cluster_version: bool = setting(False, "Do not finalize an embedded store's upgrade by itself.", hidden=True)
    partitions_file: Path | None = setting(
        None, "Drop the peer messages that this file blocks.", type=click.Path(path_type=Path), hidden=True
    )

    # Derived from the settings, or set by `kvstore-etcd`
    may_bootstrap: bool  # if true, a node without a cluster forms one with `peers`; if false, it joins one
    # If true, the node refuses to start with an empty data directory. This is set if the node may form a cluster, but
    # its flags suggest that it already has peers that --peers does not list. If that node lost its data and started
    # empty, it would form a second cluster without those peers.
    needs_data: bool
    client_tls: TlsConfig | None
    peer_tls: TlsConfig | None
    plaintext_addresses: frozenset[Address]  # client and metrics addresses exempt from `client_tls`
    listen_peer_flag: str  # the flag that `listen_peer` came from
    name: str = ""  # member name; "node<id>" if empty
    extra_listen_client: tuple[Address, ...] = ()  # the client addresses other than `listen_client`
    extra_listen_peer: tuple[Address, ...] = ()  # the peer addresses other than `listen_peer`
    cluster_token: str = ""  # must be equal on all nodes

    @property
    def uses_etcd_flags(self) -> bool:
        """Whether the node was started by `kvstore-etcd`, the only program that gives it a name."""
        return bool(self.name)

    @property
    def admits_anyone(self) -> bool:
        """Whether clients on other hosts are served without a certificate while authentication is off."""
        return self.insecure or self.uses_etcd_flags

    @property
    def advertise_peer(self) -> Address:
        """This node's peer address, with a wildcard host replaced by an address of this machine."""
        address = (self.peers | self.peer_addresses)[self.node_id]
        return Address(default_host(), address.port) if is_wildcard(address.host) else address

    @property
    def client_listeners(self) -> tuple[Address, ...]:
        """All addresses on which the node listens for clients."""
        return self.listen_client, *self.extra_listen_client

    @property
    def peer_listeners(self) -> tuple[Address, ...]:
        """All addresses on which the node listens for peers."""
        return (self.listen_peer, *self.extra_listen_peer) if self.listen_peer else ()

    @property
    def other_peer_addresses(self) -> list[str]:
        """The other nodes' addresses from `--peers` and from `--peer-addresses`, which takes precedence."""
        addresses = self.peers | self.peer_addresses
        return [str(address) for node_id, address in addresses.items() if node_id != self.node_id]

    @property
    def peer_scheme(self) -> str:
        """The scheme of the members' peer URLs."""
        return "http" if self.peer_tls is None or self.peer_tls.dials_plaintext else "https"

    @property
    def trusted_hosts(self) -> set[str]:
        """The host names by which browsers may call the API without TLS: the advertised and whitelisted names."""
        urls = f"{self.advertise_client},{self.host_whitelist}".lower().split(",")
        scheme_or_port = r"^\w+://|(:\d+)?/?$"
        hosts = {re.sub(scheme_or_port, "", url.strip()) for url in urls}
        return hosts - {""}

    @property
    def finalizes_upgrades(self) -> bool:
        """Whether the node raises the cluster version by itself.

        An embedded node has no operator to finalize an upgrade, so this is true for an embedded node unless
        `hold_cluster_version` is set.
        """
        return self.embedded_socket is not None and not self.hold_cluster_version

    def find_local_client_port(self) -> int:
        """Return a plaintext client port on the same host address as this node's peer port, or 0 if there is none.

        If a client on this machine connects to the peer port by mistake, the node redirects the client to the returned
        port.
        """
        if self.listen_peer is None or self.client_tls is not None:
            return 0
        peer = DEFAULT_PEER if is_wildcard(self.listen_peer.host) else self.listen_peer
        for client in self.client_listeners:
            if client.is_unix:
                continue
            if is_wildcard(client.host) or client.shares_host_with(peer):
                return client.port
        return 0

    def exposed_plaintext_addresses(self) -> list[Address]:
        """Return the client and peer addresses that other machines can reach without TLS."""
        clients = self.client_listeners
        plaintext = [address for address in clients if self.client_tls is None or address in self.plaintext_addresses]
        if self.peer_tls is None or self.peer_tls.accepts_plaintext:
            plaintext += self.peer_listeners
        return [address for address in plaintext if not address.is_loopback]

    def exposed_addresses_without_client_certificates(self) -> list[Address]:
        """Return the client addresses that other machines can use without a certificate. This resolves host names."""
        tls = self.client_tls
        is_required = tls is not None and tls.trusted_ca_file is not None and tls.require_certificate
        addresses = [
            address for address in self.client_listeners if not is_required or address in self.plaintext_addresses
        ]
        return [address for address in addresses if not address.is_loopback]

    @classmethod
    def build(
        cls, *, client_tls: TlsConfig | None = None, peer_tls: TlsConfig | None = None, **settings: Any
    ) -> "ServerConfig":
        """Parse the given settings, which are named like the flags, and fill in the others.

        Raises:
            ConfigError: If a value is invalid or two values conflict.
        """
        given = SimpleNamespace(**pop_fields(cls, settings))
        assert not settings, f"unknown settings: {settings}"
        _check_conflicts(given)
        _resolve_addresses(given)
        _resolve_urls(given, client_tls)
        given.auto_compaction = _parse_retention(given.auto_compaction_mode, given.auto_compaction)
        return cls(**vars(given), client_tls=client_tls, peer_tls=peer_tls)


def _check_conflicts(given: SimpleNamespace) -> None:
    _check_membership_flags(given)
    if re.match(r"\w+:/", str(given.data_dir)):
        raise ConfigError("--data-dir is a URL; expected a directory on a local file system")
    if given.heartbeat_ms < 1 or given.election_timeout_ms < 3 * given.heartbeat_ms:
        raise ConfigError(
            f"--election-timeout-ms ({given.election_timeout_ms}) must be at least three times "
            f"--heartbeat-ms ({given.heartbeat_ms}), which must be at least 1"
        )


def _check_membership_flags(given: SimpleNamespace) -> None:
    """Raise `ConfigError` if the flags that say how the node becomes a member contradict each other."""
    has_peers = given.peers is not None
    has_join = given.join is not None
    has_valid_id = given.node_id is not None and 0 < given.node_id <= NODE_ID_MAX
    joins_explicitly = has_join or given.replace
    may_replace = given.auto_join or given.replace

    if has_join and not has_valid_id:
        raise ConfigError(f"--join needs an --id from 1 to {NODE_ID_MAX}")
    if given.replace and not (has_join or has_peers):
        raise ConfigError("--replace needs --join, with client endpoints of the running cluster")
    if given.learner and not joins_explicitly:
        raise ConfigError("--learner needs --join: all initial members of a cluster are voters")
    if given.auto_join and (not has_peers or joins_explicitly):
        raise ConfigError("--auto-join needs --peers with all nodes, and cannot be combined with --join or --replace")
    if may_replace and not os.path.isabs(given.data_dir or ""):
        flag = "--auto-join" if given.auto_join else "--replace"
        # Do not suggest a specific absolute path in the error. It would have to be derived from the working directory,
        # and this process may have been started in the wrong directory.
        raise ConfigError(
            f"{flag} needs --data-dir with an absolute path. With a relative path, a node that is started from "
            "another working directory would find no data and join as its own replacement. Its real data directory "
            "would then no longer count as a member"
        )


def _resolve_addresses(given: SimpleNamespace) -> None:
    """Parse and complete the node id, the data directory, and the peer and client addresses in `given`."""
    is_alone = not any((given.peers, given.join, given.listen_peer, given.given_advertise_peer, given.peer_addresses))
    given_id = given.node_id
    given.node_id = NodeId(1 if given_id is None else given_id)
    given.data_dir = Path(given.data_dir or f"kv-data/{given.node_id}")
    has_peers = given.peers is not None
    joins_explicitly = given.join is not None or given.replace
    given.may_bootstrap = not joins_explicitly and (has_peers or given.node_id == 1)

    _resolve_peer_addresses(given, given_id)
    has_all_peers = has_peers and given.peer_addresses.keys() <= given.peers.keys()
    given.needs_data = given.may_bootstrap and not has_all_peers and not is_alone

    clients = _resolve_client_listeners(given, has_id=given_id is not None, is_alone=is_alone)
    given.listen_client = clients[0]
    given.extra_listen_client = tuple(clients[1:])

    has_only_sockets = all(client.is_unix for client in clients)
    if is_alone and (given.embedded_socket or has_only_sockets):
        given.listen_peer = None
        _check_has_no_peers(given.data_dir)
    if given.listen_peer in clients:
        raise ConfigError(
            f"--listen-client and --listen-peer are both {given.listen_peer}; each needs a port of its own"
        )


def _resolve_peer_addresses(given: SimpleNamespace, given_id: NodeId | None) -> None:
    """Set `peers`, `peer_addresses` and `listen_peer` in `given`. `given_id` is None if `--id` was omitted."""
    node_id = given.node_id
    listen_address = Address.parse(given.listen_peer, flag="--listen-peer") if given.listen_peer else None
    overrides = _parse_moved_peers(given)
    own_address = overrides.get(node_id)
    given.listen_peer_flag = _listen_peer_flag(given, has_moved=own_address is not None)
    if own_address is None and listen_address is not None and not is_wildcard(listen_address.host):
        own_address = listen_address

    if given.peers is not None:
        given.peers = resolve_peers(given.peers, node_id=given_id, own=own_address)
    else:
        _check_start_without_peers(given, has_address=bool(listen_address or own_address))
        if own_address is not None:
            overrides[node_id] = own_address
        given.peers = {node_id: own_address or listen_address or DEFAULT_PEER}
    given.peer_addresses = overrides
    given.listen_peer = listen_address or (given.peers | overrides)[node_id]


def _parse_moved_peers(given: SimpleNamespace) -> dict[NodeId, Address]:
    """Return the addresses from `--peer-addresses` and `--advertise-peer`, which override those in `--peers`."""
    overrides = parse_peers(given.peer_addresses, flag="--peer-addresses") if given.peer_addresses else {}
    if given.given_advertise_peer:
        advertised = Address.parse(given.given_advertise_peer, flag="--advertise-peer")
        listed = overrides.get(given.node_id, advertised)
        if listed != advertised:
            raise ConfigError(f"--advertise-peer is {advertised}, but --peer-addresses has {listed} for this node")
        overrides[given.node_id] = advertised
    return overrides


def _listen_peer_flag(given: SimpleNamespace, *, has_moved: bool) -> str:
    """Return the flag that sets the address of the peer listener, for use in error messages."""
    if given.listen_peer:
        return "--listen-peer"
    if given.given_advertise_peer:
        return "--advertise-peer"
    if has_moved:
        return "--peer-addresses"
    return "--peers" if given.peers else "--listen-peer"


def _check_start_without_peers(given: SimpleNamespace, *, has_address: bool) -> None:
    """Check the flags of a node that has no `--peers`, and raise `ConfigError` if it cannot start.

    A node that may found a cluster by itself needs no further flags. Any other node needs two things: a flag that gives
    its own peer address (`has_address`), and either `--join` or a data directory from an earlier run.
    """
    if given.may_bootstrap:
        return
    is_restart = read_node_id(given.data_dir) is not None
    if not given.join and not is_restart:
        raise ConfigError(f"--id {given.node_id} needs --peers to create a cluster, or --join to join a running one")
    if has_address:
        return
    if given.join:
        raise ConfigError("--join needs --listen-peer HOST:PORT, at which the other nodes reach this one")
    raise ConfigError(
        f"node {given.node_id} needs its peer address at every start, and no flag gives it; pass the --peers or "
        "--listen-peer that it ran with before"
    )


def _resolve_client_listeners(given: SimpleNamespace, *, has_id: bool, is_alone: bool) -> list[Address]:
    """Return the addresses on which to listen for clients. `is_alone` means that no flag mentions any peer address."""
    if given.listen_client is not None:
        clients = [Address.parse_listener(text, flag="--listen-client") for text in given.listen_client.split(",")]
    elif given.embedded_socket and is_alone:
        clients = []
    else:
        peers = given.peers | given.peer_addresses
        host = peers[given.node_id].host if has_id else DEFAULT_PEER.host
        clients = [Address(host, default_client_port(peers, given.node_id))]
    if given.embedded_socket:
        clients.append(given.embedded_socket)
    return list(dict.fromkeys(clients))


def _resolve_urls(given: SimpleNamespace, tls: TlsConfig | None) -> None:
    """Set `advertise_client`, `join`, `listen_metrics` and `plaintext_addresses` in `given`.

    `tls` holds the client port's TLS settings, on which the URL schemes depend.
    """
    scheme = "http" if tls is None else "https"
    listeners = (given.listen_client, *given.extra_listen_client)
    default_urls = ",".join(f"{scheme}://{address}" for address in listeners if not address.is_unix)
    peer_host = (given.peers | given.peer_addresses)[given.node_id].host
    urls = given.advertise_client or default_urls or str(given.listen_client)
    given.advertise_client = advertised_urls(urls, peer_host=peer_host)

    if given.join == "":
        raise ConfigError("--join is empty; expected client endpoints of a running cluster, as HOST:PORT")
    given.join = tuple(parse_client_urls(given.join or "", flag="--join", tls=tls))

    metrics = parse_client_urls(given.listen_metrics or "", flag="--listen-metrics-urls", tls=tls)
    given.listen_metrics = tuple(metrics)
    given.plaintext_addresses = frozenset(address for address, is_https in metrics.items() if not is_https)


def _check_has_no_peers(data_dir: Path) -> None:
    """Raise `ConfigError` if `data_dir` belongs to a cluster of several members.

    This is called for a node that will open no peer port, and so could not take part in such a cluster.
    """
    meta = try_read_meta(data_dir / "acceptor.db", immutable=True)
    if meta is None or meta.cluster_info is None:
        return
    members = meta.cluster_info.configuration.members
    if len(members) > 1:
        raise ConfigError(
            f"{data_dir} belongs to node {meta.identity.node_id} of a cluster of {len(members)} members; pass that "
            "node's --id, and either --peers or --listen-peer"
        )


def _parse_retention(mode: str, retention: str | None) -> HistoryRetention:
    """Parse `--auto-compaction-retention`.

    If the user gives a value, the node keeps exactly that much history. The default is flexible: the node keeps older
    history too while the history is small, and compacts early when a quota is about to be exceeded.
    """
    if not retention:
        default = _parse_retention(mode, _DEFAULT_RETENTION_BY_MODE[mode])
        return replace(default, quiet_bytes=_QUIET_HISTORY_MIB << 20, yields_to_quota=True)
    if mode == "revision":
        if not retention.isdecimal():
            raise ConfigError(f"--auto-compaction-retention: {retention!r} is not a number of revisions")
        return HistoryRetention(revisions=int(retention) or None)

    duration = f"{retention}h" if retention.isdecimal() else retention
    seconds = parse_duration(duration, flag="--auto-compaction-retention")
    return HistoryRetention(seconds=seconds or None)
