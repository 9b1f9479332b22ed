"""Output formatting for `kv-client`.

The `output` argument is "plain", "json", "table", or None for the command's default. Plain output contains the stored
bytes unchanged. JSON output is one line, with etcdctl's field names. Unlike in etcdctl, keys and values are text, and
base64 is used only for bytes that are not UTF-8 (see `text_field`).
"""

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, assert_never

import click
from kvclient.model.keys import prefix_range, to_bytes, to_printable
from kvclient.model.results import (
    DeleteResult,
    EndpointStatus,
    Event,
    KeyValue,
    LeaseStatus,
    Member,
    OperationResult,
    PutResult,
    RangeResult,
    TxnResult,
)
from kvclient.model.upgrades import describe_pending_upgrade
from kvclient.shared.contexts import Context

from kvcli.common import escape_unprintable, show_outer_spaces
from kvcli.lease_ids import format_lease_id
from kvcli.output.tables import print_table

if TYPE_CHECKING:
    from kvclient.model.permissions import AuthStatus, Permission
    from kvclient.model.quotas import Quota
    from kvclient.model.reports import Alarm, EndpointHash, PrefixUsage
    from rich.progress import Progress

KEY_COLUMNS = ("key", "value", "version", "created", "modified", "lease")
# "ballot", "decided" and "applied" correspond to etcdctl's raft term, raft index and raft applied index.
STATUS_COLUMNS = ("endpoint", "id", "leader", "ballot", "decided", "applied", "revision", "size", "version", "release")
ALARM_COLUMNS = ("id", "alarm")
HASH_COLUMNS = ("endpoint", "hash", "revision", "compacted")
_HASH_FIELDS = ("endpoint", "hash", "revision", "compact_revision")
QUOTA_COLUMNS = ("prefix", "full", "used", "limit", "live", "history", "keys", "key limit")
_QUOTA_FIELDS = ("used_bytes", "bytes_max", "live_bytes", "history_bytes", "keys", "keys_max")
CALLER_COLUMNS = (
    "endpoint",
    "caller",
    "kind",
    "connections",
    "time",
    "memory",
    "waiting",
    "slowed",
    "cut off",
    "label",
)
# "lag" is the number of log entries (slots) by which a member is behind the leader.
MEMBER_COLUMNS = ("id", "name", "role", "reachable", "lag", "peers", "clients", "release")


@contextmanager
def progress_bars() -> "Iterator[Progress]":
    """Show progress bars on stderr if it is a terminal. Give each task a `note`, the text shown after its bar."""
    # Importing rich lazily cuts the start-up time of other commands by a fifth.
    from rich.console import Console  # noqa: PLC0415
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn(), TextColumn("{task.fields[note]}"))
    progress = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    with nullcontext() if progress.disable else progress:  # rich 13 prints an empty line even if disabled
        yield progress


def print_number(field: str, value: int, output: str | None) -> None:
    """Print a number, which in JSON is called `field`."""
    _print_result(output, {field: value}, b"%d" % value)


def print_group(members: dict[str, bytes], output: str | None) -> None:
    """Print one line per group member, with its id and data. Unprintable bytes are escaped."""
    if output == "json":
        print_json([{"id": member_id, **text_field("value", data)} for member_id, data in members.items()])
        return
    for member_id, data in members.items():
        click.echo(f"{to_printable(to_bytes(member_id))}\t{to_printable(data)}")


def print_locks(document: object, rows: Sequence[Sequence[str]], output: str | None) -> None:
    """Print `document` as JSON, or else one row per holder or waiter."""
    _print_rows(output or "plain", document, ("name", "state", "lease", "fencing token", "description"), rows)


def print_delete(result: DeleteResult, output: str | None) -> None:
    """Print the number of deleted keys."""
    _print_result(output, _result_json(result), b"%d" % result.deleted)


def print_cas(result: TxnResult, output: str | None) -> None:
    """Print OK if a compare-and-swap succeeded. The caller reports a mismatch on stderr."""
    if output == "json":
        print_json(_txn_json(result))
    elif result.succeeded:
        click.echo(b"OK")


def print_range(result: RangeResult, output: str | None, *, keys: bool, values: bool) -> None:
    """Print a range. `keys` and `values` say whether plain output includes the keys and the values."""
    if output == "json":
        print_json(_result_json(result))
    elif output == "table":
        print_table(KEY_COLUMNS, map(_key_row, result.kvs))
    else:
        for kv in result.kvs:
            if keys:
                click.echo(kv.key)
            if values:
                click.echo(kv.value)


def print_txn(result: TxnResult, output: str | None) -> None:
    """Print which branch ran, followed by the result of each operation."""
    if output == "json":
        print_json(_txn_json(result))
        return
    click.echo("SUCCESS" if result.succeeded else "FAILURE")
    for item in result.results:
        match item:
            case PutResult():
                print_ok(None)
            case DeleteResult():
                print_delete(item, None)
            case RangeResult():
                print_range(item, output, keys=True, values=True)
            case int():
                click.echo(item)
            case _:
                assert_never(item)


def print_statuses(results: Sequence[EndpointStatus], output: str | None) -> None:
    """Print one status row per endpoint, with dashes for an endpoint that failed."""
    rows = [_status_row(status, plain=output == "plain") for status in results]
    _print_rows(output, [_status_json(status) for status in results], STATUS_COLUMNS, rows)


def print_members(results: Sequence[Member], output: str | None, connection_options: str) -> None:
    """Print one row per member. If an upgrade is pending, also print the command that finishes it."""
    rows = [_member_row(member) for member in results]
    _print_rows(output, {"members": [_member_json(member) for member in results]}, MEMBER_COLUMNS, rows)
    if output == "json":
        return
    if pending := describe_pending_upgrade(results):
        state, next_step = pending
        # With plain output, this line goes to stderr, because scripts parse the rows on stdout.
        click.echo(escape_unprintable(f"{state}: {next_step} {connection_options}"), err=output == "plain")


def print_contexts(contexts: Sequence[Context], in_use: str | None, output: str | None) -> None:
    """Print one row per context, and mark the one that has the name `in_use`."""
    document = [{"name": each.name, "in_use": each.name == in_use, **each.settings()} for each in contexts]
    rows = [
        (each.name, "*" if each.name == in_use else "-", each.endpoints, each.user or "-", each.cert or "-")
        for each in contexts
    ]
    _print_rows(output, {"contexts": document}, ("name", "in use", "endpoints", "user", "certificate"), rows)


def print_cluster_version(version: int, output: str | None) -> None:
    """Print the cluster version in use."""
    _print_result(output, {"clusterVersion": version}, b"the cluster is at version %d" % version)


def print_added_member(member: Member, output: str | None) -> None:
    """Print the id of a new member."""
    _print_result(output, {"member": _member_json(member)}, b"%d" % member.member_id)


def print_names(kind: str, names: Sequence[str], output: str | None) -> None:
    """Print one name per line. `kind` is "users" or "roles"."""
    rows = [(name,) for name in names]
    _print_rows(output or "plain", {kind: names}, (kind,), rows)


def print_permissions(permissions: "Sequence[Permission]", output: str | None) -> None:
    """Print one row per permission."""
    rows = [(item.access, _describe_keys(item)) for item in permissions]
    document = {"perm": [_permission_json(permission) for permission in permissions]}
    _print_rows(output or "plain", document, ("access", "keys"), rows)


def _permission_json(permission: "Permission") -> dict[str, str]:
    key = text_field("key", permission.key)
    end = text_field("range_end", permission.range_end)
    return {"permType": permission.access.upper(), **key, **end}


def _describe_keys(permission: "Permission") -> str:
    """Describe the keys that a permission covers. As in etcd, a `range_end` of one zero byte means no upper bound."""
    key = show_outer_spaces(to_printable(permission.key))
    end = permission.range_end
    if not end:
        return f"key {key}"
    if end == b"\0":
        return "all keys" if permission.key <= b"\0" else f"from {key}"
    if end == prefix_range(permission.key).range_end:
        return f"prefix {key}"
    return f"range [{key}, {to_printable(end)})"


def print_auth_status(status: "AuthStatus", output: str | None) -> None:
    """Print whether authentication is enabled."""
    plain = b"enabled" if status.enabled else b"disabled"
    _print_result(output, {"enabled": status.enabled, "authRevision": status.revision}, plain)


def print_ok(output: str | None, *, revision: int | None = None) -> None:
    """Print OK, or in JSON the revision if there is one."""
    document = {} if revision is None else {"header": {"revision": revision}}
    _print_result(output, document, b"OK")


def event_type(event: Event) -> str:
    """Return etcd's name for the event type."""
    return "DELETE" if event.kv is None else "PUT"


def event_json(event: Event) -> dict[str, Any]:
    """Convert an event to etcd's JSON form."""
    kv = {**text_field("key", event.key), "mod_revision": event.revision} if event.kv is None else kv_json(event.kv)
    previous = {} if event.prev_kv is None else {"prev_kv": kv_json(event.prev_kv)}
    return {"type": event_type(event), "kv": kv, **previous}


def print_event(event: Event, output: str | None, *, prev_kv: bool) -> None:
    """Print a watch event. `click.echo` flushes, so a pipe's reader sees it immediately."""
    lines = [event_type(event).encode(), event.key, event.value or b""]
    if prev_kv:
        lines.append(b"" if event.prev_kv is None else event.prev_kv.value)
    _print_result(output, event_json(event), b"\n".join(lines))


def print_leader(leader: KeyValue | None, output: str | None) -> None:
    """Print an election leader's value, or an empty line if there is no leader."""
    if leader is None:
        _print_result(output, None, b"")
    else:
        _print_result(output, kv_json(leader), leader.value)


def print_grant(status: LeaseStatus, output: str | None) -> None:
    """Print the id of a new lease."""
    _print_result(output, _lease_json(status), format_lease_id(status.lease_id).encode())


def print_lease_ids(ids: Sequence[int], output: str | None) -> None:
    """Print one lease id per line."""
    if output == "json":
        print_json({"leases": [{"ID": lease_id} for lease_id in ids]})
    else:
        for lease_id in ids:
            click.echo(format_lease_id(lease_id))


def print_time_to_live(status: LeaseStatus, output: str | None) -> None:
    """Print a lease's remaining seconds, followed by its keys."""
    _print_result(output, _lease_json(status), b"\n".join([b"%d" % status.ttl_s, *status.keys]))


def print_alarms(active: "Sequence[Alarm]", output: str | None) -> None:
    """Print one row per alarm."""
    document = {"alarms": [{"memberID": alarm.member_id, "alarm": alarm.name} for alarm in active]}
    rows = [(str(alarm.member_id), alarm.name) for alarm in active]
    _print_rows(output or "plain", document, ALARM_COLUMNS, rows)


def print_hashes(results: "Sequence[EndpointHash]", output: str | None) -> None:
    """Print one hash row per endpoint, with dashes for an endpoint that failed."""
    documents = [_hash_json(result) for result in results]
    rows = [[str(document.get(field, "-")) for field in _HASH_FIELDS] for document in documents]
    _print_rows(output, documents, HASH_COLUMNS, rows)


def print_usage(results: "Sequence[PrefixUsage]", quotas: "Sequence[Quota]", output: str | None, *, limit: int) -> None:
    """Print one row for each of the first `limit` prefixes.

    In JSON, a row has the quotas that cover any of its keys. A table is followed by a table of the fullest quotas.
    """
    to_text = str if output == "plain" else _format_size
    rows = []
    document: list[dict[str, Any]] = []
    for usage in results[:limit]:
        sizes = (usage.live_bytes, usage.history_bytes)
        rows.append([to_printable(usage.prefix), str(usage.keys), *map(to_text, sizes)])
        counts = {"keys": usage.keys, "live_bytes": usage.live_bytes, "history_bytes": usage.history_bytes}
        document.append({**text_field("prefix", usage.prefix), **counts})
        if covering := [_quota_json(quota) for quota in quotas if quota.overlaps(usage.prefix)]:
            document[-1]["quotas"] = covering
    _print_rows(output, document, ("prefix", "keys", "live", "history"), rows)

    if quotas and output in (None, "table"):
        click.echo("Quotas, which also count an overhead for each version of a key:")
        print_quotas(sorted(quotas, key=lambda quota: -quota.used_fraction)[:limit], output)


def print_quota(quota: "Quota", output: str | None) -> None:
    """Print one quota."""
    _print_rows(output, _quota_json(quota), QUOTA_COLUMNS, [_quota_row(quota, output)])


def print_quotas(quotas: "Sequence[Quota]", output: str | None) -> None:
    """Print one row per quota."""
    rows = [_quota_row(quota, output) for quota in quotas]
    _print_rows(output, [_quota_json(quota) for quota in quotas], QUOTA_COLUMNS, rows)


def print_callers(reports: Sequence[dict[str, Any]], output: str | None) -> None:
    """Print one row per endpoint and caller."""
    rows = []
    for report in reports:
        rows += [_caller_row(report["endpoint"], caller) for caller in report.get("callers", ())]
    _print_rows(output, reports, CALLER_COLUMNS, rows)


# Plain and table


def _print_result(output: str | None, document: object, line: bytes) -> None:
    """Print `document` for JSON output, and `line` for any other output."""
    if output == "json":
        print_json(document)
    else:
        click.echo(line)


def _print_rows(output: str | None, document: object, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print `document` for JSON output, tab-separated `rows` for plain output, and otherwise `rows` as a table."""
    if output == "json":
        print_json(document)
    elif output == "plain":
        for row in rows:
            click.echo("\t".join(map(escape_unprintable, row)))
    else:
        print_table(columns, rows)


def _key_row(kv: KeyValue) -> list[str]:
    numbers = (kv.version, kv.create_revision, kv.mod_revision)
    return [to_printable(kv.key), to_printable(kv.value), *map(str, numbers), format_lease_id(kv.lease)]


def _caller_row(endpoint: str, caller: dict[str, Any]) -> list[str]:
    return [
        endpoint,
        caller["name"],
        caller["kind"],
        str(caller["connections"]),
        f"{caller['time_share']:.1%}",
        _format_size(caller["held_bytes"]),
        f"{caller['wait_share']:.1%}",
        "yes" if caller["is_slowed"] else "no",
        str(caller["cut_offs"]),
        f"#{caller['number']}" if caller["number"] else "-",
    ]


def _status_row(status: EndpointStatus, *, plain: bool) -> list[str]:
    if status.error is not None:
        return [status.endpoint, *["-"] * (len(STATUS_COLUMNS) - 1)]
    return [
        status.endpoint,
        str(status.member_id),
        str(status.leader or "none"),
        str(status.ballot_round),
        str(status.decided),
        str(status.applied),
        str(status.revision),
        str(status.size_bytes) if plain else _format_size(status.size_bytes),
        status.version,
        status.release or "-",
    ]


def _member_row(member: Member) -> list[str]:
    return [
        str(member.member_id),
        member.name or "-",
        member.role,
        {True: "yes", False: "no", None: "-"}[member.is_reachable],
        "-" if member.lag_slots is None else str(member.lag_slots),
        ",".join(member.peer_urls),
        ",".join(member.client_urls) or "-",
        member.release or "-",
    ]


def _format_size(size_bytes: int) -> str:
    from rich.filesize import pick_unit_and_suffix  # noqa: PLC0415

    unit, suffix = pick_unit_and_suffix(size_bytes, ["B", "KiB", "MiB", "GiB", "TiB"], 1024)
    return f"{size_bytes} B" if unit == 1 else f"{size_bytes / unit:.1f} {suffix}"


def _quota_row(quota: "Quota", output: str | None) -> list[str]:
    to_text = str if output == "plain" else _format_size
    sizes = (quota.used_bytes, quota.bytes_max, quota.live_bytes, quota.history_bytes)
    percent = f"{int(100 * quota.used_fraction)}%"
    return [to_printable(quota.prefix), percent, *map(to_text, sizes), str(quota.keys), str(quota.keys_max or "-")]


# JSON


def json_line(document: object) -> bytes:
    """Encode a document as one line of UTF-8, whatever the locale."""
    return json.dumps(document, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def print_json(document: object) -> None:
    """Print a document as one line."""
    click.echo(json_line(document), nl=False)


def text_field(name: str, raw: bytes) -> dict[str, str]:
    """Return `{name: text}` if `raw` is valid UTF-8, and otherwise `{name + "_base64": base64}`."""
    try:
        return {name: raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(raw).decode()}


def text_list_fields(name: str, items: Iterable[bytes]) -> dict[str, list[str]]:
    """Return the items that are valid UTF-8 under `name`, and the others, if any, under `name + "_base64"`."""
    fields: dict[str, list[str]] = {name: []}
    for item in items:
        for field, text in text_field(name, item).items():
            fields.setdefault(field, []).append(text)
    return fields


def _result_json(result: OperationResult) -> dict[str, Any]:
    assert not isinstance(result, int), "the shell's transactions have only etcd's operations"
    header = {"header": {"revision": result.revision}}
    match result:
        case PutResult():
            return header
        case DeleteResult():
            return {**header, "deleted": result.deleted}
        case RangeResult():
            kvs = [kv_json(kv) for kv in result.kvs]
            return {**header, "kvs": kvs, "more": result.more, "count": result.count}
        case _:
            assert_never(result)


def _txn_json(result: TxnResult) -> dict[str, Any]:
    names: dict[type[OperationResult], str] = {
        PutResult: "response_put",
        RangeResult: "response_range",
        DeleteResult: "response_delete_range",
    }
    return {
        "header": {"revision": result.revision},
        "succeeded": result.succeeded,
        "responses": [{names[type(item)]: _result_json(item)} for item in result.results],
    }


def kv_json(kv: KeyValue) -> dict[str, Any]:
    """Convert a key to JSON, with etcdctl's field names."""
    return {
        **text_field("key", kv.key),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        **text_field("value", kv.value),
        "lease": kv.lease,
    }


def _status_json(status: EndpointStatus) -> dict[str, Any]:
    if status.error is not None:
        return {"endpoint": status.endpoint, "error": status.error.message or status.error.code.phrase}
    return {
        "endpoint": status.endpoint,
        "id": status.member_id,
        "leader": status.leader,
        "ballot": status.ballot_round,
        "decided": status.decided,
        "applied": status.applied,
        "size": status.size_bytes,
        "version": status.version,
        "release": status.release or None,
        "revision": status.revision,
        "learner": status.is_learner,
    }


def _member_json(member: Member) -> dict[str, Any]:
    return {
        "ID": member.member_id,
        "name": member.name,
        "peerURLs": list(member.peer_urls),
        "clientURLs": list(member.client_urls),
        "isLearner": member.is_learner,
        "role": member.role,
        "isReachable": member.is_reachable,
        "lagSlots": member.lag_slots,
        "release": member.release or None,
        "clusterVersion": member.cluster_version or None,
        "supportedVersion": member.supported_version or None,
    }


def _lease_json(lease: LeaseStatus) -> dict[str, Any]:
    return {
        "ID": lease.lease_id,
        "TTL": lease.ttl_s,
        "grantedTTL": lease.granted_ttl_s,
        **text_list_fields("keys", lease.keys),
    }


def _quota_json(quota: "Quota") -> dict[str, Any]:
    return {**text_field("prefix", quota.prefix), **{field: getattr(quota, field) for field in _QUOTA_FIELDS}}


def _hash_json(result: "EndpointHash") -> dict[str, Any]:
    if result.error is not None:
        return {"endpoint": result.endpoint, "error": result.error.message or result.error.code.phrase}
    return {field: getattr(result, field) for field in _HASH_FIELDS}
