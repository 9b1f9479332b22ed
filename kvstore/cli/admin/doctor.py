"""`kv-admin doctor`."""

import json
from functools import partial
from typing import TextIO

import click
from kvcli.common import ExitCode
from kvcli.parsing.credentials import CredentialOptions
from kvclient import Client
from kvclient.shared.credentials import Credentials
from kvcommon.data_files import refuse_node_file

from kvstore.admin.doctor import describe_largest_prefixes, describe_numbered, examine_cluster
from kvstore.cli.admin.options import connection_options, endpoints_argument
from kvstore.cli.paths import UserFile


@click.command(epilog="\b\nExample:\n  kv-admin doctor db1:2379 --bundle report.json")
@endpoints_argument
@click.option("--bundle", type=UserFile("w"), help="Save the findings, members and metrics as JSON for a bug report.")
@click.option("--timeout", type=click.FloatRange(min=0.1), default=5.0, help="Seconds to wait for each request.")
@connection_options
def doctor(*, endpoints: str, bundle: TextIO | None, timeout: float, credentials: CredentialOptions) -> None:
    """Check a running cluster, and suggest remedies.

    ENDPOINTS are the client addresses of one or more nodes. They default to $KV_ENDPOINTS, or to the endpoints of the
    saved context. Members that are not in ENDPOINTS are checked at the addresses that they advertise, unless that would
    send them a password without TLS.

    The checks cover failure tolerance, links between nodes, state hashes, upgrades, differing settings, clocks, sync
    latency, space, alarms, backups, peer TLS and certificate expiry. The exit status is 1 if a problem is found.

    The file that --bundle saves contains addresses, but no keys, values or secrets.
    """
    if bundle:
        # Refuse to overwrite one of a node's files with the bundle. The file is still intact here, because click opens
        # it only at the first write.
        refuse_node_file(bundle.name)
    with credentials.connect(Client, endpoints, timeout=timeout) as client:
        tls = None
        if credentials.cacert or credentials.cert or "https://" in endpoints:
            tls = Credentials(ca_cert=credentials.cacert, cert=credentials.cert, key=credentials.key).tls_context()
            tls.set_alpn_protocols(["http/1.1"])
        connect = partial(credentials.connect, Client, timeout=timeout)
        report = examine_cluster(client, connect=connect, tls=tls, timeout_s=timeout)

        text = "\n".join(f"{finding.problem}\n  remedy: {finding.remedy}" for finding in report.findings)
        click.echo(text or "no problems found")
        if any(finding.is_about_space for finding in report.findings):
            click.echo(describe_largest_prefixes(client))
        for line in describe_numbered(client, report):
            click.echo(line)

    if bundle:
        json.dump(report.to_bundle(), bundle)
    click.get_current_context().exit(ExitCode.NEGATIVE_RESULT if report.findings else 0)
