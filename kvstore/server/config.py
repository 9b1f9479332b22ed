"""Node configuration: parses and validates the settings from flags, environment variables and a TOML file."""

import ipaddress
import math
import re
import socket
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvstore.api.auth.tokens import TOKEN_TTL_S
from kvstore.api.watch import PROGRESS_INTERVAL_S
from kvstore.net import is_wildcard
from kvstore.net.tls import TlsConfig
from kvstore.paxos.types import NODE_ID_MAX, NodeId
from kvstore.replica.config import RETAIN_ALL, HistoryRetention
from kvstore.replica.log_truncation import LOG_BYTES_MAX, LOG_SLOTS_MAX
from kvstore.state.limits import REQUEST_BYTES_MAX, TXN_OPERATIONS_MAX
from kvstore.storage.recovery import read_node_id

DEFAULT_PEER_PORT = 2380
LOG_RETENTION_SLOTS_MIN = 100
DISK_FREE_MIN_MIB = 64
DEFAULT_RETENTION_BY_MODE = {"periodic": "1h", "revision": "1000000"}  # for auto-compaction
INDEX_QUOTA_BYTES = 2 << 30  # memory limit of the key index; enough for about 8 million keys of 50 bytes
QUOTA_BYTES = 8 << 30  # size limit of the state database
WARNING_APPLY_DURATION = "100ms"  # applying writes for longer than this logs a warning
WARNING_REQUEST_DURATION = "300ms"  # a unary request that takes longer than this logs a warning
WATCH_PROGRESS_INTERVAL = "10m"
WATCH_PROGRESS_MIN_S = 0.1

_SECONDS_PER_UNIT = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}


class ConfigError(Exception):
    """A setting is invalid. The command prints the one-line message and exits with status 2."""


@dataclass(frozen=True, slots=True)
class Address:
    """A TCP address. An IPv6 host keeps its brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, flag: str) -> "Address":
        """Parse `HOST:PORT` or `[IPV6]:PORT`, or raise a `ConfigError` that names `flag`."""
        match = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[^:\s\[\]]+):(\d{1,5})", text.strip())
        if not match or not 0 < int(match[2]) < 65536:
            raise ConfigError(f"{flag}: {text!r} is not HOST:PORT with a port from 1 to 65535")
        return cls(match[1], int(match[2]))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. This resolves a host name."""
        try:
            found = socket.getaddrinfo(self.host.strip("[]"), self.port, type=socket.SOCK_STREAM)
        except (OSError, ValueError):
            return False
        return all(ipaddress.ip_address(address[0]).is_loopback for *_, address in found)

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


_DEFAULT_PEER = Address("127.0.0.1", DEFAULT_PEER_PORT)


def parse_peers(text: str, *, flag: str = "--peers") -> dict[NodeId, Address]:
    """Parse `1=HOST:PORT,2=HOST:PORT` into addresses sorted by node id, or raise `ConfigError`."""
    peers: dict[NodeId, Address] = {}
    for part in filter(None, (p.strip() for p in text.split(","))):
        number, equals, address = part.partition("=")
        if not equals or not number.strip().isdecimal() or not 0 < int(number) <= NODE_ID_MAX:
            raise ConfigError(f"{flag}: {part!r} is not ID=HOST:PORT with an ID from 1 to {NODE_ID_MAX}")
        node_id = NodeId(int(number))
        if node_id in peers:
            raise ConfigError(f"{flag}: node {node_id} is listed twice, as {peers[node_id]} and as {address}")
        peers[node_id] = Address.parse(address, flag=flag)
    by_address: dict[Address, NodeId] = {}
    for node_id, peer in peers.items():
        if peer in by_address:
            raise ConfigError(f"{flag}: nodes {by_address[peer]} and {node_id} have the same address, {peer}")
        by_address[peer] = node_id
    if not peers:
        raise ConfigError(f"{flag} lists no nodes; expected a value such as 1=127.0.0.1:2380")
    return dict(sorted(peers.items()))


def parse_client_urls(text: str, *, flag: str, tls: TlsConfig | None) -> dict[Address, bool]:
    """Parse comma-separated addresses with optional schemes.

    Args:
        text: The flag's value.
        flag: The flag's name, for error messages.
        tls: The client port's TLS settings, or None for plaintext.

    Returns:
        For each address, whether its scheme is `https`.

    Raises:
        ConfigError: If an address is malformed, or is `https` although `tls` is None.
    """
    addresses = {}
    for url in map(str.strip, text.split(",") if text else ()):
        if (is_https := url.startswith("https://")) and tls is None:
            raise ConfigError(f"{flag}: {url} needs TLS certificates for this node; see --cert-file in --help")
        addresses[Address.parse(re.sub("^https?://", "", url).rstrip("/"), flag=flag)] = is_https
    return addresses


def parse_retention(mode: str, retention: str) -> HistoryRetention:
    """Parse etcd's auto-compaction settings.

    Args:
        mode: `periodic` or `revision`.
        retention: A duration (a bare number means hours) or a number of revisions. 0 keeps all history.

    Returns:
        How much history to keep.

    Raises:
        ConfigError: If `retention` is invalid for the mode.
    """
    if mode == "revision":
        if not retention.isdecimal():
            raise ConfigError(f"--auto-compaction-retention: {retention!r} is not a number of revisions")
        return HistoryRetention(revisions=int(retention) or None)
    if retention.isdecimal():
        return HistoryRetention(seconds=int(retention) * _SECONDS_PER_UNIT["h"] or None)
    return HistoryRetention(seconds=parse_duration(retention, flag="--auto-compaction-retention") or None)


def parse_duration(text: str, *, flag: str) -> float:
    """Convert a Go-style duration such as `1h30m` to seconds, or raise a `ConfigError` that names `flag`."""
    if text == "0":
        return 0.0
    parts = re.findall(r"(\d+(?:\.\d+)?)(h|ms|m|s|us|ns)", text)
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise ConfigError(f"{flag}: {text!r} is not a duration such as 90m, 1h30m or 24h")
    return sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts)


def load_toml(path: Path) -> dict[str, Any]:
    """Read a configuration file, or raise `ConfigError`. Keys are long flag names, with dashes or underscores."""
    try:
        settings = tomllib.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise ConfigError(f"--config {path}: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"--config {path}: not TOML: {error}") from error
    peers = settings.get("peers")
    if isinstance(peers, Mapping):
        settings["peers"] = ",".join(f"{node_id}={address}" for node_id, address in peers.items())
    return {name.replace("-", "_"): value for name, value in settings.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """The validated settings of one node. `kv-server --help` describes the corresponding flags."""

    node_id: NodeId
    peers: dict[NodeId, Address]  # the initial members, or only this node
    listen_client: Address
    listen_peer: Address
    advertise_client: str  # comma-separated URLs
    data_dir: Path
    heartbeat_ms: int
    election_timeout_ms: int
    may_bootstrap: bool = True  # if true, a node without a cluster forms one with `peers`; if false, it joins one
    join: tuple[Address, ...] = ()  # client endpoints of the running cluster to join
    learner: bool = False
    replace: bool = False  # take the place of the failed member with this id
    auto_join: bool = False  # ask `peers` whether a cluster exists, then bootstrap, join or replace accordingly
    peer_addresses: dict[NodeId, Address] = field(default_factory=dict)  # override the addresses in the member list
    name: str = ""  # member name; "node<id>" if empty
    extra_listen_client: tuple[Address, ...] = ()
    extra_listen_peer: tuple[Address, ...] = ()
    client_tls: TlsConfig | None = None
    peer_tls: TlsConfig | None = None
    plaintext_addresses: frozenset[Address] = frozenset()  # client and metrics addresses exempt from `client_tls`
    cluster_token: str = ""  # must be equal on all nodes
    read_lease_ms: int = 0  # how long the leader may serve reads without asking a quorum again; 0 to always ask
    log_retention_slots: int = LOG_SLOTS_MAX
    log_retention_mib: int = LOG_BYTES_MAX >> 20
    auto_compaction: HistoryRetention = RETAIN_ALL
    quota_bytes: int | None = None  # size limit of the state database
    index_quota_bytes: int | None = None  # memory limit of the key index
    disk_free_min_bytes: int = DISK_FREE_MIN_MIB << 20
    auth_token_ttl_s: int = TOKEN_TTL_S
    audit_log: Path | None = None  # by default in the data directory; "-" means standard error
    watch_progress_interval_s: float = PROGRESS_INTERVAL_S  # time between a watch's progress notifications
    slow_apply_s: float = math.inf  # a warning is logged if applying writes takes longer
    slow_request_s: float = math.inf  # a warning is logged if a unary request takes longer
    listen_metrics: tuple[Address, ...] = ()
    host_whitelist: str = ""  # comma-separated
    request_bytes_max: int = REQUEST_BYTES_MAX
    txn_operations_max: int = TXN_OPERATIONS_MAX

    @property
    def advertise_peer(self) -> Address:
        """This node's peer address, with a wildcard host replaced by an address of this machine."""
        own = (self.peers | self.peer_addresses)[self.node_id]
        return Address(_default_host(), own.port) if is_wildcard(own.host) else own

    @property
    def client_listeners(self) -> tuple[Address, ...]:
        """All addresses on which the node listens for clients."""
        return self.listen_client, *self.extra_listen_client

    @property
    def peer_listeners(self) -> tuple[Address, ...]:
        """All addresses on which the node listens for peers."""
        return self.listen_peer, *self.extra_listen_peer

    @property
    def peer_scheme(self) -> str:
        """The scheme of the members' peer URLs."""
        return "http" if self.peer_tls is None else "https"

    @property
    def trusted_hosts(self) -> set[str]:
        """The advertised and whitelisted host names, under which browsers may call the API without TLS."""
        urls = f"{self.advertise_client},{self.host_whitelist}".lower().split(",")
        return {re.sub(r"^\w+://|(:\d+)?/?$", "", url.strip()) for url in urls} - {""}

    def exposed_plaintext_addresses(self) -> list[Address]:
        """Return the client and peer addresses that other machines can reach without TLS."""
        clients = self.client_listeners
        plaintext = [address for address in clients if self.client_tls is None or address in self.plaintext_addresses]
        plaintext += self.peer_listeners if self.peer_tls is None else ()
        return [address for address in plaintext if not address.is_loopback]

    @classmethod
    def build(
        cls,
        *,
        node_id: int | None = None,
        peers: str | None = None,
        join: str | None = None,
        learner: bool = False,
        replace: bool = False,
        auto_join: bool = False,
        advertise_peer: str | None = None,
        peer_addresses: str | None = None,
        listen_client: str | None = None,
        listen_peer: str | None = None,
        advertise_client: str | None = None,
        data_dir: str | None = None,
        heartbeat_ms: int,
        election_timeout_ms: int,
        read_mode: str = "quorum",
        log_retention_slots: int = LOG_SLOTS_MAX,
        log_retention_mib: int = LOG_BYTES_MAX >> 20,
        auto_compaction_mode: str = "periodic",
        auto_compaction_retention: str | None = None,
        quota_backend_bytes: int = QUOTA_BYTES,
        quota_index_bytes: int = INDEX_QUOTA_BYTES,
        listen_metrics_urls: str | None = None,
        host_whitelist: str | None = None,
        client_tls: TlsConfig | None = None,
        peer_tls: TlsConfig | None = None,
        max_request_bytes: int = REQUEST_BYTES_MAX,
        max_txn_ops: int = TXN_OPERATIONS_MAX,
        disk_free_min_mib: int = DISK_FREE_MIN_MIB,
        auth_token_ttl: int = TOKEN_TTL_S,
        audit_log: Path | None = None,
        warning_apply_duration: str = "0",
        warning_unary_request_duration: str = "0",
        watch_progress_interval: str = WATCH_PROGRESS_INTERVAL,
    ) -> "ServerConfig":
        """Validate the values of the `kv-server` flags of the same names, and fill in defaults.

        Returns:
            The complete configuration.

        Raises:
            ConfigError: If a value is invalid or two values conflict.
        """
        own_id = NodeId(1 if node_id is None else node_id)
        directory = Path(data_dir) if data_dir else Path("kv-data") / str(own_id)
        listen = Address.parse(listen_peer, flag="--listen-peer") if listen_peer else None
        addresses = _parse_address_overrides(own_id, peer_addresses=peer_addresses, advertise_peer=advertise_peer)
        _check_join_flags(
            node_id, has_peers=peers is not None, has_join=join is not None, learner=learner, replace=replace
        )
        if auto_join and (peers is None or join is not None or replace):
            raise ConfigError("--auto-join needs --peers with every node, and takes the place of --join and --replace")
        is_standalone = peers is None and join is None and own_id == 1
        if peers is not None:
            members = _parse_initial_members(peers, node_id)
        elif not (is_standalone or join or read_node_id(directory)):  # a stored node id means that this is a restart
            raise ConfigError(f"--id {node_id} needs --peers to create a cluster, or --join to join a running one")
        elif not (is_standalone or listen or own_id in addresses):
            raise ConfigError("--listen-peer is required without --peers")
        else:
            if listen is not None and not is_wildcard(listen.host):
                addresses.setdefault(own_id, listen)
            members = {own_id: addresses.get(own_id) or listen or _DEFAULT_PEER}
        own = (members | addresses)[own_id]
        peer = listen or own
        client_host = _DEFAULT_PEER.host if node_id is None else own.host  # without --id, serve loopback only
        # Without --listen-client, the client port is the peer port minus one.
        client = _parse_listen_client(listen_client, peer=Address(client_host, own.port))
        if client == peer:
            raise ConfigError(f"--listen-client and --listen-peer are both {client}; each needs a port of its own")
        if heartbeat_ms < 1 or election_timeout_ms < 3 * heartbeat_ms:
            raise ConfigError(
                f"--election-timeout-ms ({election_timeout_ms}) must be at least three times "
                f"--heartbeat-ms ({heartbeat_ms}), which must be at least 1"
            )
        if log_retention_slots < LOG_RETENTION_SLOTS_MIN or log_retention_mib < 1:
            raise ConfigError(
                f"--log-retention-slots ({log_retention_slots}) must be at least {LOG_RETENTION_SLOTS_MIN}, "
                f"and --log-retention-mib ({log_retention_mib}) at least 1"
            )
        if audit_log is not None and audit_log != Path("-"):
            _check_audit_log(audit_log)
        watch_progress_interval_s = parse_duration(watch_progress_interval, flag="--watch-progress-interval")
        if watch_progress_interval_s < WATCH_PROGRESS_MIN_S:
            raise ConfigError(f"--watch-progress-interval ({watch_progress_interval}) must be at least 100ms")
        metrics = parse_client_urls(listen_metrics_urls or "", flag="--listen-metrics-urls", tls=client_tls)
        client_url = f"{'http' if client_tls is None else 'https'}://{client}"
        return cls(
            node_id=own_id,
            peers=members,
            may_bootstrap=is_standalone or (peers is not None and join is None and not replace),
            # An empty --join must be an error, so it is passed as ",", which the parser rejects (it accepts "").
            join=() if join is None else tuple(parse_client_urls(join or ",", flag="--join", tls=client_tls)),
            learner=learner,
            replace=replace,
            auto_join=auto_join,
            peer_addresses=addresses,
            listen_client=client,
            listen_peer=peer,
            advertise_client=_advertised_urls(advertise_client or client_url, peer_host=own.host),
            data_dir=directory,
            heartbeat_ms=heartbeat_ms,
            election_timeout_ms=election_timeout_ms,
            read_lease_ms=election_timeout_ms // 2 if read_mode == "lease" else 0,
            log_retention_slots=log_retention_slots,
            log_retention_mib=log_retention_mib,
            quota_bytes=quota_backend_bytes if quota_backend_bytes > 0 else None,
            index_quota_bytes=quota_index_bytes if quota_index_bytes > 0 else None,
            listen_metrics=tuple(metrics),
            host_whitelist=host_whitelist or "",
            plaintext_addresses=frozenset(address for address, is_https in metrics.items() if not is_https),
            client_tls=client_tls,
            peer_tls=peer_tls,
            request_bytes_max=max_request_bytes,
            txn_operations_max=max_txn_ops,
            disk_free_min_bytes=max(0, disk_free_min_mib) << 20,
            auto_compaction=parse_retention(
                auto_compaction_mode, auto_compaction_retention or DEFAULT_RETENTION_BY_MODE[auto_compaction_mode]
            ),
            auth_token_ttl_s=auth_token_ttl,
            audit_log=audit_log,
            watch_progress_interval_s=watch_progress_interval_s,
            slow_apply_s=parse_duration(warning_apply_duration, flag="--warning-apply-duration") or math.inf,
            slow_request_s=parse_duration(warning_unary_request_duration, flag="--warning-unary-request-duration")
            or math.inf,
        )


def _check_audit_log(path: Path) -> None:
    try:
        path.open("a").close()
    except OSError as error:
        raise ConfigError(f"--audit-log: cannot write {path}: {error.strerror}") from None


def _check_join_flags(node_id: int | None, *, has_peers: bool, has_join: bool, learner: bool, replace: bool) -> None:
    if has_join and not 0 < (node_id or 0) <= NODE_ID_MAX:
        raise ConfigError(f"--join needs an --id from 1 to {NODE_ID_MAX}")
    if replace and not (has_join or has_peers):
        raise ConfigError("--replace needs --join, with client endpoints of the running cluster")
    if learner and not (has_join or replace):
        raise ConfigError("--learner needs --join: all initial members of a cluster are voters")


def _parse_initial_members(peers: str, node_id: int | None) -> dict[NodeId, Address]:
    members = parse_peers(peers)
    member_ids = ", ".join(map(str, members))
    if node_id is None:
        raise ConfigError(f"--peers lists nodes {member_ids}; select this node with --id")
    if node_id not in members:
        raise ConfigError(f"--id {node_id} is not in --peers, which lists nodes {member_ids}")
    return members


def _parse_address_overrides(
    node_id: NodeId, *, peer_addresses: str | None, advertise_peer: str | None
) -> dict[NodeId, Address]:
    addresses = parse_peers(peer_addresses, flag="--peer-addresses") if peer_addresses else {}
    if advertise_peer:
        own = Address.parse(advertise_peer, flag="--advertise-peer")
        if addresses.setdefault(node_id, own) != own:
            raise ConfigError(f"--advertise-peer is {own}, but --peer-addresses has {addresses[node_id]} for this node")
    return addresses


def _parse_listen_client(text: str | None, *, peer: Address) -> Address:
    if text is not None:
        return Address.parse(text, flag="--listen-client")
    if peer.port == 1:
        raise ConfigError("--listen-client is required with peer port 1, as it defaults to the port below")
    return Address(peer.host, peer.port - 1)


def _advertised_urls(urls: str, *, peer_host: str) -> str:
    """Replace the wildcard hosts in comma-separated URLs, because a remote client cannot connect to one.

    The replacement is the host by which peers reach this node, unless that is a loopback or wildcard address.

    Returns:
        The comma-separated URLs, without duplicates.
    """
    is_local = is_wildcard(peer_host) or peer_host in ("localhost", "[::1]") or peer_host.startswith("127.")
    advertised = []
    for url in filter(None, map(str.strip, urls.split(","))):
        scheme, host, rest = re.findall(r"(\w+://)?(\[.*?\]|[^:]*)(.*)", url)[0]
        if is_wildcard(host):
            host = _default_host() if is_local else peer_host
        advertised.append(scheme + host + rest)
    return ",".join(dict.fromkeys(advertised))


def _default_host() -> str:
    """Return this machine's address on the default route, as etcd does, or the loopback address if there is none."""
    for family, remote in ((socket.AF_INET, "203.0.113.1"), (socket.AF_INET6, "2001:db8::1")):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((remote, 9))  # selects a route and sends nothing, so any remote address and port will do
            host: str = probe.getsockname()[0]
            return host if family == socket.AF_INET else f"[{host}]"
    return "127.0.0.1"
