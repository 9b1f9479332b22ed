"""The `kv-admin certs` commands, which create a certificate authority (CA) and node and client certificates."""

import json
import re
from pathlib import Path
from typing import Any

import click
from kvcli.common import OUTPUT_FORMATS
from kvcli.parsing.suggestions import SuggestingGroup
from kvcommon.shell import quote
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from kvstore.net.tls import TlsConfigError
from kvstore.net.tls.authority import CERTIFICATE_DAYS, Authority, parse_host
from kvstore.net.tls.certificate import parse_certificates
from kvstore.net.tls.config import KeyPair, read_tls_file
from kvstore.system.options import DirectoryType

_certs_dir = click.option(
    "--certs-dir",
    metavar="DIR",
    type=DirectoryType(),
    default=Path("certs"),
    envvar="KV_CERTS_DIR",
    show_envvar=True,
    help="Directory of the CA and the certificates.",
)
_days = click.option("--days", type=click.IntRange(1, 36500), default=CERTIFICATE_DAYS, help="Days until expiry.")


@click.group(
    cls=SuggestingGroup,
    epilog="\b\nExample:\n  kv-admin certs init 1=db1.example.com 2=db2.example.com 3=db3.example.com",
)
def certs() -> None:
    """Create TLS certificates for nodes and clients.

    A node needs ca.crt, nodeID.crt and nodeID.key in its --certs-dir. A client needs ca.crt, client.USER.crt and
    client.USER.key. Only these commands need ca.key: keep it off the nodes.
    """


@certs.command(epilog="\b\nExample:\n  kv-admin certs init 1=db1,10.0.0.1 2=db2,10.0.0.2 3=db3,10.0.0.3")
@click.argument("nodes", metavar="[ID[=HOST,...]]...", nargs=-1)
@_certs_dir
@_days
def init(*, nodes: tuple[str, ...], certs_dir: Path, days: int) -> None:
    """Create a CA and certificates for the nodes and the user root.

    Give each node's id with the DNS names and IP addresses at which clients reach it. Every node certificate is also
    valid for the loopback addresses. Without arguments, the command creates certificates for nodes 1, 2 and 3 on this
    machine. The CA is valid for ten years.
    """
    hosts_by_node = _parse_nodes(nodes or ("1", "2", "3"))
    authority = Authority.create(certs_dir)
    _report_written(authority.directory.ca)
    for node_id, hosts in hosts_by_node.items():
        _report_written(authority.issue_node(node_id, hosts, days=days))
    _report_written(authority.issue_client("root", days=days))
    click.echo(f"start each node with --certs-dir {quote(certs_dir)}; it needs only ca.crt and its own two files")


@certs.command(epilog="\b\nExamples:\n  kv-admin certs node 4=db4,10.0.0.4\n  kv-admin certs node 1 2 3  # renew")
@click.argument("nodes", metavar="ID[=HOST,...]...", nargs=-1, required=True)
@_certs_dir
@_days
def node(*, nodes: tuple[str, ...], certs_dir: Path, days: int) -> None:
    """Create or renew node certificates.

    A renewed certificate keeps its hosts unless you give new ones. Running nodes load new files within a second.
    """
    authority = Authority(certs_dir)
    for node_id, hosts in _parse_nodes(nodes).items():
        path = authority.directory.node(node_id).cert
        if not hosts and path.exists():
            hosts.extend(_describe_certificates(path)[0]["hosts"])
        _report_written(authority.issue_node(node_id, hosts, days=days))


@certs.command(epilog="\b\nExample:\n  kv-admin certs client billing")
@click.argument("users", metavar="USER...", nargs=-1, required=True)
@_certs_dir
@_days
def client(*, users: tuple[str, ...], certs_dir: Path, days: int) -> None:
    """Create or renew client certificates.

    If authentication is enabled, a client that presents the certificate of USER acts as that user.
    """
    authority = Authority(certs_dir)
    for user in users:
        _report_written(authority.issue_client(user, days=days))


@certs.command("list", epilog="\b\nExample:\n  kv-admin certs list -o json")
@_certs_dir
@click.option("-o", "--output", type=OUTPUT_FORMATS, default="table", help="Output format, as in kv-client.")
def list_command(*, certs_dir: Path, output: str) -> None:
    """Show each certificate's name, hosts and date of expiry."""
    rows = []
    for path in sorted(certs_dir.iterdir()):
        if path.suffix == ".crt":
            rows += _describe_certificates(path)

    if output == "json":
        click.echo(json.dumps(rows))
        return
    table = Table("file", "name", "hosts", "expires", box=None)
    for row in rows:
        cells = row["file"], row["name"], " ".join(row["hosts"]), row["expires"][:10]  # the date without the time
        table.add_row(*map(escape, cells))
        if output == "plain":
            click.echo("\t".join(cells))
    if output == "table":
        Console(highlight=False, emoji=False).print(table)


def _parse_nodes(arguments: tuple[str, ...]) -> dict[int, list[str]]:
    """Parse `ID=HOST,HOST` arguments into hosts by node id.

    Call this before writing any certificate, so that a mistake in the arguments leaves no files behind.
    """
    hosts_by_node: dict[int, list[str]] = {}
    for argument in arguments:
        match = re.fullmatch(r"([1-9][0-9]{0,9})(?:=(.+))?", argument)
        if not match:
            raise click.UsageError(f"{argument!r} is not ID or ID=HOST,HOST with an ID from 1")
        hosts = match[2].split(",") if match[2] else []
        node_hosts = hosts_by_node.setdefault(int(match[1]), [])
        node_hosts.extend(str(parse_host(host).value) for host in hosts)
    return hosts_by_node


def _describe_certificates(path: Path) -> list[dict[str, Any]]:
    """Return a JSON-compatible summary of each certificate in a PEM file."""
    try:
        certificates = parse_certificates(read_tls_file(path))
    except ValueError as error:
        raise TlsConfigError(f"{path} is not a PEM certificate") from error
    return [
        {
            "file": path.name,
            "name": certificate.common_name,
            "hosts": [*certificate.dns_names, *certificate.ip_addresses],
            "expires": certificate.not_after.isoformat(),
        }
        for certificate in certificates
    ]


def _report_written(files: KeyPair) -> None:
    click.echo(f"wrote {files.cert} and {files.key}")
