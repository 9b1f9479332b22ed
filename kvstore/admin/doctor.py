"""`kv-admin doctor`: checks a running cluster through the status, member list and metrics of its nodes.

`examine_cluster` runs all steps. `find_other_members` finds the members that are not among the given endpoints.
`examine` collects a `NodeReport` for each node, and `diagnose` turns the reports into findings. `check_links` adds
findings about broken links between nodes, for which it must examine the nodes repeatedly.

The reports can be saved as a *bundle* to share with others, so they contain no keys, values or secrets. The per-caller
metrics are dropped too, because they can contain the names of users and hosts.
"""

import json
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException, HTTPSConnection
from math import inf
from operator import itemgetter
from ssl import SSLContext
from typing import Any, Final, NamedTuple

from kvclient import Client, KvError
from kvclient.model.keys import to_printable
from kvclient.model.upgrades import describe_pending_upgrade
from kvclient.types import EndpointStatus, Member
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from kvstore.acceptor_log.space import VOLUME_ADVICE, advised_volume_bytes
from kvstore.net import unix
from kvstore.replica.leadership.health import judge
from kvstore.replica.leadership.member_state import Impairment

# The thresholds beyond which a problem is reported.
_SYNC_MEAN_MAX_S: Final = 0.05
_QUOTA_FRACTION_MAX: Final = 0.8
# For each metric of a folder's use, the metric of its limit.
_FOLDER_LIMITS: Final = {
    "kvstore_folder_used_bytes": "kvstore_folder_quota_bytes",
    "kvstore_folder_keys": "kvstore_folder_quota_keys",
}
# A volume counts as too small if it has less than this fraction of the advised size. The fraction is below 1 because a
# volume's size is estimated from metrics that omit the WAL and the file system's overhead.
_VOLUME_FRACTION_MIN: Final = 0.9
_EXPIRY_MIN_S: Final = 30 * 86400  # the remaining life of a certificate
_CLOCK_OFFSET_MAX_S: Final = 1.0
_BACKUP_AGE_MAX_S: Final = 26 * 3600  # as in the alert KvstoreBackupOverdue
# How long a link between nodes may stay down before it is reported. This leaves time to reconnect: a node can need up
# to 4 s to abandon a failed connection attempt and begin the next attempt.
_LINK_DOWN_MAX_S: Final = 8


class Finding(NamedTuple):
    """A problem, and what to do about it."""

    problem: str
    remedy: str
    is_about_space: bool = False  # whether it would help to show the key prefixes that take the most space
    folder: str = ""  # the label, in the metrics, of the folder that the problem names


@dataclass(slots=True)
class NodeReport:
    """The status and metrics of one endpoint.

    `clock_offset_s` is positive if the node's clock is ahead of this machine's clock, and negative if it is behind. It
    is the smallest offset that fits the measurement, so the true offset may be larger.

    `member_id`, `leader` and `cluster_id` are 0 if unknown.
    """

    endpoint: str
    member_id: int = 0
    leader: int = 0
    cluster_id: int = 0
    error: str = ""
    release: str = ""
    clock_offset_s: float = 0.0
    slows_users: bool = False
    samples: list[Sample] = field(default_factory=list)

    def value(self, name: str) -> float:
        """Return the sum of a metric's samples."""
        return sum(sample.value for sample in self.samples if sample.name == name)

    @property
    def impairments(self) -> tuple[Impairment, ...]:
        """The impairments that the node's metrics report."""
        samples = [sample for sample in self.samples if sample.name == "kvstore_impaired"]
        active = {sample.labels["reason"] for sample in samples if sample.value}
        return tuple(impairment for impairment in Impairment if impairment.name.lower() in active)


class ClusterReport(NamedTuple):
    """The findings about a cluster, and the facts on which they are based."""

    findings: list[Finding]
    members: tuple[Member, ...]
    nodes: list[NodeReport]

    def to_bundle(self) -> Any:
        """Return the report as a value that JSON can represent."""
        contents = {
            "findings": [(finding.problem, finding.remedy) for finding in self.findings],
            "members": [asdict(member) for member in self.members],
            "nodes": [asdict(node) for node in self.nodes],
        }
        return json.loads(json.dumps(contents), parse_constant=lambda _name: None)  # JSON has no infinity or NaN


def examine_cluster(
    client: Client, *, connect: Callable[[list[str]], Client], tls: SSLContext | None, timeout_s: float
) -> ClusterReport:
    """Examine the endpoints of `client` and the other members of their cluster.

    Args:
        connect: Returns a client for the given URLs, with the same credentials as `client`.
    """
    statuses = client.status()

    def fetch_statuses(urls: Sequence[str]) -> Sequence[EndpointStatus]:
        addresses = client._inner._context.allowed_addresses(urls)  # noqa: SLF001
        if not addresses:
            return ()
        scheme = "https" if tls else "http"
        with connect([f"{scheme}://{each}" for each in addresses]) as other:
            return other.status()

    def examine_all() -> list[NodeReport]:
        return [examine(status, tls, timeout_s=timeout_s) for status in statuses]

    findings = []
    try:
        members = known_members = client.members()
    except KvError as error:
        members = ()
        known_members = _list_members_without_quorum(client, statuses)
        # The cause may be a lost quorum, but it may also be a wrong password or address. So do not advise the
        # operator to recover from quorum loss.
        remedy = "resolve any findings below, then run this command again"
        findings.append(Finding(f"cannot list the members: {error}", remedy))
    statuses += tuple(find_other_members(statuses, known_members, fetch_statuses=fetch_statuses))
    nodes = examine_all()
    findings += diagnose(nodes, members)
    findings += check_links(nodes, examine_again=examine_all)
    return ClusterReport(findings, members, nodes)


def _list_members_without_quorum(client: Client, statuses: Sequence[EndpointStatus]) -> tuple[Member, ...]:
    """Return the members according to one node's local state, which may be stale. Return () if no node answers."""
    if any(status.error is None for status in statuses):
        with suppress(KvError):
            return client.members(serializable=True)
    return ()


def find_other_members(
    statuses: Sequence[EndpointStatus],
    members: Sequence[Member],
    *,
    fetch_statuses: Callable[[Sequence[str]], Sequence[EndpointStatus]],
) -> Iterator[EndpointStatus]:
    """Yield the status of each member that is not in `statuses`, by calling the addresses that the member advertises.

    From this machine, an advertised address may lead to a different node, even to a node of another cluster. That
    node's answer is ignored.

    Args:
        fetch_statuses: Asks the nodes at the given URLs for their status.
    """
    given = [NodeReport(status.endpoint, status.member_id) for status in statuses]
    cluster_ids = {status.cluster_id for status in statuses}
    for member in members:
        if any(_is_endpoint_of(member, node) for node in given):
            continue
        answers = fetch_statuses(member.client_urls)
        own = [each for each in answers if each.member_id == member.member_id and each.cluster_id in cluster_ids]
        failures = [each for each in answers if each.error is not None]
        yield from (own or failures)[:1]


def examine(status: EndpointStatus, tls: SSLContext | None, *, timeout_s: float) -> NodeReport:
    """Fetch a node's metrics, and return a report with them and its status. On failure, set the report's `error`."""
    report = NodeReport(status.endpoint, status.member_id, status.leader, status.cluster_id, release=status.release)
    if status.error is not None:
        report.error = status.error.message or status.error.code.phrase
        return report
    sent_at = time.time()
    try:
        text = _fetch_metrics(status.endpoint, tls, timeout_s=timeout_s)
        families = list(text_string_to_metric_families(text))
    # The reply was not HTTP/1, so the endpoint may be a peer port. That mistake did not show in the earlier status
    # call, because `Client` finds its own way from a peer port to the node's client port.
    except BadStatusLine:
        report.error = "cannot read /metrics: no HTTP response; this may be a peer port, not a client port"
        return report
    except (OSError, HTTPException, ValueError) as error:
        report.error = f"cannot read /metrics: {error}"
        return report

    for family in families:
        if "caller" not in family.name:
            report.samples += family.samples
        elif family.name == "kvstore_caller_slowed":
            report.slows_users = any(each.value and each.labels["kind"] == "user" for each in family.samples)
    if node_time := report.value("kvstore_time_seconds"):
        # The node read its clock at an unknown time during the request. Assume the time that gives the smallest offset.
        nearest_local_time = min(max(node_time, sent_at), time.time())
        report.clock_offset_s = node_time - nearest_local_time
    return report


def _fetch_metrics(endpoint: str, tls: SSLContext | None, *, timeout_s: float) -> str:
    """Return the text at an endpoint's `/metrics`. A Unix socket never uses TLS."""
    is_unix = endpoint.startswith(unix.SCHEME)
    if tls and not is_unix:
        connection: HTTPConnection = HTTPSConnection(endpoint, timeout=timeout_s, context=tls)
    else:
        connection = HTTPConnection("localhost" if is_unix else endpoint, timeout=timeout_s)
    with closing(connection):
        if is_unix:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(endpoint.removeprefix(unix.SCHEME))
        connection.request("GET", "/metrics")
        with connection.getresponse() as response:
            if response.status != HTTPStatus.OK:
                raise HTTPException(f"HTTP Error {response.status}: {response.reason}")
            return response.read().decode()


def diagnose(nodes: Sequence[NodeReport], members: Sequence[Member]) -> Iterator[Finding]:
    """Yield the problems of the cluster as a whole, and then the problems of each node."""
    clusters = {node.endpoint: node.cluster_id for node in nodes if node.cluster_id}
    # If the nodes belong to different clusters, report only that. The other checks would compare the nodes with each
    # other, and could suggest remedies that destroy data.
    if len(set(clusters.values())) > 1:
        listing = ", ".join(f"{cluster_id:016x} at {endpoint}" for endpoint, cluster_id in clusters.items())
        yield Finding(
            f"the nodes belong to different clusters: {listing}",
            "check one cluster at a time; if these nodes should be in the same cluster, back up each cluster "
            "before you stop or replace any node",
        )
        return
    yield from _compare_state_hashes(nodes)
    yield from _check_members(nodes, members)
    yield from _find_copies(nodes)
    yield from _compare_releases(nodes, members)
    if pending := describe_pending_upgrade(members):
        yield Finding(*pending)
    settings = _settings_by_flag(nodes)
    for flag, values in settings.items():
        if len(set(values.values())) > 1:
            yield Finding(f"{flag} differs: {_list_by_node(values)}", "restart the nodes in turn with the same value")
    yield from _check_peer_tls(nodes, settings.get("--peer-tls-mode", {}))
    yield from _check_folders(nodes)
    yield from _check_sum_of_quotas(nodes)
    yield from _check_backups(nodes)
    for node in nodes:
        for finding in _diagnose_node(node):
            yield finding._replace(problem=f"{node.endpoint}: {finding.problem}")


def check_links(nodes: Sequence[NodeReport], *, examine_again: Callable[[], Sequence[NodeReport]]) -> Iterator[Finding]:
    """Yield a finding for each link that stays down between two running nodes.

    No other check reveals a broken link between two followers. Links are also down briefly when a node starts or stops,
    so a link is reported only if it is still down after `_LINK_DOWN_MAX_S`.
    """
    links = _find_down_links(nodes)
    for _ in range(_LINK_DOWN_MAX_S):
        if not links:
            return
        time.sleep(1)
        links &= _find_down_links(examine_again())
    for member, peer in sorted(links):
        yield Finding(
            f"node {member} cannot reach node {peer}, although both run",
            f'open the peer ports between all nodes; "peer link down" in the log of node {member} gives the cause',
        )


def _find_down_links(nodes: Sequence[NodeReport]) -> set[tuple[int, int]]:
    """Return (dialing node id, dialed node id) for each link that is down although both nodes are running."""
    # A node that is still starting accepts no connections from peers, so it is normal for links to that node to be
    # down. It starts to export metrics about its peers when it first dials them. So count a node as running only if it
    # exports those metrics.
    running = set()
    down = set()
    for node in nodes:
        for sample in node.samples:
            if sample.name == "etcd_network_peer_sent_bytes_total":
                running.add(node.member_id)
            elif sample.name == "kvstore_peer_connected" and not sample.value:
                down.add((node.member_id, int(sample.labels["peer"])))
    return {(member, peer) for member, peer in down if peer in running}


def _check_members(nodes: Sequence[NodeReport], members: Sequence[Member]) -> Iterator[Finding]:
    voters = [member for member in members if member.role in ("leader", "voter")]
    not_voting = {node.member_id for node in nodes if not judge(node.impairments).votes}
    working_voters = [
        voter for voter in voters if voter.is_reachable is not False and voter.member_id not in not_voting
    ]
    quorum_size = len(voters) // 2 + 1
    # A sole node that serves only a Unix socket, such as an embedded store, is not meant to outlive its machine.
    is_local = len(members) == 1 and all(url.startswith(unix.SCHEME) for url in members[0].client_urls or [""])
    if voters and len(working_voters) <= quorum_size and not is_local:
        yield Finding("the cluster cannot survive the loss of another voter", "keep at least three voters running")
    for member in members:
        if member.is_reachable is False:
            yield Finding(f"node {member.member_id} does not answer the leader", "start it, or replace it")
        elif not any(_is_endpoint_of(member, node) for node in nodes):
            advertised = ", ".join(member.client_urls) or "none"
            remedy = f"add its client address, as this machine reaches it, to ENDPOINTS; it advertises {advertised}"
            yield Finding(f"node {member.member_id} was not checked", remedy)


def _find_copies(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    samples = [sample for node in nodes for sample in node.samples if sample.name == "kvstore_peer_unconfirmed"]
    for peer, address, origin in sorted({itemgetter("peer", "address", "origin")(each.labels) for each in samples}):
        yield Finding(
            f"a process at {origin} claims to be node {peer}, but does not answer at that node's address, {address}",
            f"if the process is a clone of node {peer}, stop it; if node {peer} has moved, see "
            "docs/operate/membership.md#move-a-node; otherwise let the other nodes reach its peer port",
        )


def _compare_releases(nodes: Sequence[NodeReport], members: Sequence[Member]) -> Iterator[Finding]:
    releases = {member.member_id: member.release for member in members if member.release}
    releases |= {node.member_id: node.release for node in nodes if node.release}
    if len(set(releases.values())) > 1:
        yield Finding(f"the release differs: {_list_by_node(releases)}", "finish the upgrade")


def _settings_by_flag(nodes: Sequence[NodeReport]) -> dict[str, dict[int, str]]:
    """Return the nodes' settings, as a mapping from flag to node id to value."""
    settings: dict[str, dict[int, str]] = defaultdict(dict)
    for node in nodes:
        for sample in node.samples:
            if sample.name == "kvstore_setting_info":
                settings[sample.labels["flag"]][node.member_id] = sample.labels["value"]
    return settings


def _check_peer_tls(nodes: Sequence[NodeReport], modes: dict[int, str]) -> Iterator[Finding]:
    """Find unauthenticated peer connections. `modes` has the value of `--peer-tls-mode` by node id."""
    lenient_modes = {node: mode for node, mode in modes.items() if mode in ("allow", "prefer")}
    if lenient_modes:
        yield Finding(
            f"peers are not authenticated: --peer-tls-mode is {_list_by_node(lenient_modes)}",
            "set --peer-tls-mode to prefer on all nodes, and then to require",
        )
    is_plaintext = "off" in modes.values()
    if is_plaintext and any(node.value("kvstore_auth_enabled") for node in nodes):
        yield Finding(
            "authentication is enabled, but peers use no TLS: whoever reaches a peer port can read and change all data",
            "give the nodes certificates, and move --peer-tls-mode through allow and prefer to require",
        )


def _check_folders(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    """Report the folders that are near their quotas. All nodes count alike, so this is one finding for the cluster."""
    fractions: dict[str, float] = {}
    for node in nodes:
        values = {(each.name, each.labels["folder"]): each.value for each in node.samples if "folder" in each.labels}
        for (name, folder), used in values.items():
            if name in _FOLDER_LIMITS:
                fractions[folder] = max(fractions.get(folder, 0), used / values[_FOLDER_LIMITS[name], folder])
    full = [folder for folder, fraction in fractions.items() if fraction > _QUOTA_FRACTION_MAX]
    if full:
        fullest = max(full, key=fractions.__getitem__)
        others = f", and {len(full) - 1} more above {_QUOTA_FRACTION_MAX:.0%}" if len(full) > 1 else ""
        yield Finding(
            f"the folder {to_printable(fullest.encode())} is at {fractions[fullest]:.0%} of its quota{others}",
            "see `kv-client quota list`; raise the quota, or delete keys and rewrite them less often",
            folder=fullest,
        )


def _check_sum_of_quotas(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    """Report quotas that are too large to protect the folders from each other."""
    for node in nodes:
        total_bytes = node.value("kvstore_folder_quota_bytes")  # the metrics have only the fullest folders
        store_bytes = min(node.value("etcd_server_quota_backend_bytes"), node.value("kvstore_index_quota_bytes"))
        if 0 < store_bytes <= total_bytes:
            yield Finding(
                f"the folders' quotas add up to {total_bytes / 2**20:.0f} MiB or more, but the store is sure to hold "
                f"only {store_bytes / 2**20:.0f} MiB",
                "lower the quotas, or raise both --quota-backend-bytes and --quota-index-bytes above their sum",
            )
            return


def _check_backups(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    backup_s = max((node.value("kvstore_last_backup_timestamp_seconds") for node in nodes), default=0)
    since_s = backup_s or max((node.value("kvstore_cluster_created_timestamp_seconds") for node in nodes), default=0)
    if since_s and (age_s := time.time() - since_s) > _BACKUP_AGE_MAX_S:
        event = "the last backup was stored" if backup_s else "no backup is known, and the cluster was created"
        yield Finding(
            f"{event} {age_s / 3600:.0f} hours ago",
            "schedule kv-admin backup or run kv-admin archive, and read its output; see docs/operate/backup.md",
        )


def describe_largest_prefixes(client: Client) -> str:
    """Describe the key prefixes that take the most space.

    The text contains keys, so it may be printed, but must not be saved in the file of `--bundle`.
    """
    try:
        largest = client.maintenance.usage()[:3]
    except KvError as error:
        return f"to see which keys take the space, run kv-client usage as root ({error})"
    lines = ["the largest prefixes, which kv-client usage PREFIX breaks down:"]
    for usage in largest:
        prefix = to_printable(usage.prefix)
        lines.append(f"{prefix}: {usage.live_bytes:,} bytes live, {usage.history_bytes:,} of history")
    return "\n  ".join(lines)


def describe_numbered(client: Client, report: ClusterReport) -> Iterator[str]:
    """Name the folders of the findings and the users that are being slowed, which the metrics only number.

    Only root learns the names. They may be printed, but must not be saved in the file of `--bundle`.
    """
    labels = [finding.folder for finding in report.findings if finding.folder.startswith("#")]
    with suppress(KvError):
        if labels:
            client.auth.status()  # fails unless the user is root, whose list alone has every folder in its position
            prefixes = {f"#{row}": quota.prefix for row, quota in enumerate(client.quotas.list(), start=1)}
            for label in labels:
                if label in prefixes and label.encode() not in prefixes.values():
                    yield f"the folder {label} is {to_printable(prefixes[label])}"
    if any(node.slows_users for node in report.nodes):
        for node in client.maintenance.callers():
            for user in node.callers:
                if user.number and user.is_slowed:
                    name = to_printable(user.name.encode())
                    yield f"{node.endpoint} is slowing the user #{user.number}, {name}; see kv-client callers"


def _compare_state_hashes(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    """Compare the state hashes of nodes that are at the same slot.

    The nodes also compare hashes themselves, but a quiet cluster may take months to reach its next comparison.
    """
    by_slot: dict[int, dict[int, str]] = defaultdict(dict)
    for node in nodes:
        if state_hash := int(node.value("kvstore_state_hash")):
            slot = int(node.value("etcd_server_proposals_applied_total"))
            by_slot[slot][node.member_id] = f"{state_hash:08x}"
    for slot, hashes in by_slot.items():
        if len(set(hashes.values())) > 1:
            yield Finding(
                f"the state hash at slot {slot} differs: {_list_by_node(hashes)}",
                "stop the node that differs from a majority, run kv-admin rebuild on its data directory, and start it",
            )


def _is_endpoint_of(member: Member, node: NodeReport) -> bool:
    """Return whether `node`, a report, describes `member`. Match by id, or by address if the report has no id."""
    if node.member_id:
        return node.member_id == member.member_id
    return any(url == node.endpoint or url.endswith(f"//{node.endpoint}") for url in member.client_urls)


def _list_by_node(values: Mapping[int, str]) -> str:
    return ", ".join(f"{value} on node {member_id}" for member_id, value in sorted(values.items()))


def _diagnose_node(node: NodeReport) -> Iterator[Finding]:
    if node.error:
        remedy = (
            "unless the error says what to do, check that the node runs, that its address is correct, and that you "
            "passed the right TLS and user options"
        )
        yield Finding(node.error, remedy)
        return
    if not node.leader:
        yield Finding(
            "it has no leader",
            "start a majority of the voters, and check the peer ports; if they are lost for good, see "
            "docs/operate/recover.md#quorum-loss",
        )
    if node.impairments:
        problem = f"it is impaired: {', '.join(map(str, node.impairments))}"
        yield Finding(problem, "fix the cause, which is in the node's log; the node then recovers by itself")
    if abs(node.clock_offset_s) > _CLOCK_OFFSET_MAX_S:
        yield Finding(f"its clock is {node.clock_offset_s:+.1f} s off from this machine's", "run NTP on both machines")
    yield from _diagnose_sync_latency(node)
    yield from _diagnose_quotas(node)
    yield from _diagnose_volume(node)
    yield from _diagnose_alarms_and_certificates(node)


def _diagnose_sync_latency(node: NodeReport) -> Iterator[Finding]:
    syncs = node.value("etcd_disk_wal_fsync_duration_seconds_count")
    mean_s = node.value("etcd_disk_wal_fsync_duration_seconds_sum") / syncs if syncs else 0.0
    if mean_s > _SYNC_MEAN_MAX_S:
        yield Finding(
            f"a log sync takes {mean_s * 1000:.0f} ms on average", "give the data directory an SSD of its own"
        )


def _diagnose_quotas(node: NodeReport) -> Iterator[Finding]:
    for name, used, quota, flag in (
        ("database", "kvstore_required_size_bytes", "etcd_server_quota_backend_bytes", "--quota-backend-bytes"),
        ("key index", "kvstore_index_size_bytes", "kvstore_index_quota_bytes", "--quota-index-bytes"),
    ):
        if node.value(used) > _QUOTA_FRACTION_MAX * node.value(quota):
            problem = f"the {name} is at {node.value(used) / node.value(quota):.0%} of its quota"
            yield Finding(problem, f"delete keys and compact, or raise {flag}", is_about_space=True)


def _diagnose_alarms_and_certificates(node: NodeReport) -> Iterator[Finding]:
    for sample in node.samples:
        labels = sample.labels
        left_s = sample.value - time.time()
        if sample.name == "kvstore_alarm_active" and sample.value:
            remedy = "fix the cause, which is in the node's log, and then disarm the alarm"
            yield Finding(f"the {labels['alarm']} alarm is active", remedy, is_about_space=labels["alarm"] == "NOSPACE")
        elif sample.name == "kvstore_tls_certificate_expiry_timestamp_seconds" and left_s < _EXPIRY_MIN_S:
            name = f"the {labels['certificate']} certificate of the {labels['port']} port"
            yield Finding(f"{name} has {max(0, left_s) / 86400:.0f} days left", "replace the file; the node reloads it")
        elif sample.name == "kvstore_tls_expiring_clients" and sample.value:
            remedy = "renew the certificates that are listed in the node's log, and have their clients connect again"
            yield Finding(f"client certificates that expire soon: {sample.value:.0f}", remedy)


def _diagnose_volume(node: NodeReport) -> Iterator[Finding]:
    """Report a volume that has barely enough free space for a snapshot, or is too small for the data in the store.

    The required size is computed from the current data rather than from the quota, because most stores stay far below
    their quota.
    """
    free_bytes = node.value("kvstore_disk_free_bytes")
    database_bytes = node.value("etcd_mvcc_db_total_size_in_bytes")
    volume_bytes = free_bytes + database_bytes + node.value("kvstore_log_size_bytes")
    quota_bytes = node.value("etcd_server_quota_backend_bytes")
    used_bytes = int(min(node.value("etcd_mvcc_db_total_size_in_use_in_bytes"), quota_bytes))
    is_too_small = used_bytes > 0 and volume_bytes < _VOLUME_FRACTION_MIN * advised_volume_bytes(used_bytes)
    lacks_room_for_snapshot = free_bytes < database_bytes + 2 * node.value("kvstore_disk_free_min_bytes")
    if is_too_small or lacks_room_for_snapshot:
        problem = f"it has only {volume_bytes / 2**20:.0f} MiB of disk space, with {free_bytes / 2**20:.0f} MiB free"
        remedy = "free space, or enlarge the volume"
        if quota_bytes < inf:
            remedy += f": a node needs {advised_volume_bytes(int(quota_bytes)) / 2**20:.0f} MiB, {VOLUME_ADVICE}"
        yield Finding(problem, remedy)
