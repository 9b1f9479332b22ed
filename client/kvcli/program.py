"""The `kv-client` program: its global options, and the module of each command, which is imported only when needed."""

import click
from click.core import ParameterSource
from kvclient import __version__
from kvclient.model.arguments import DEFAULT_TIMEOUT_S, validate_timeout
from kvclient.shared.endpoints import DEFAULT_ENDPOINT, parse_endpoints

from kvcli.common import (
    OUTPUT_FORMATS,
    ErrorHandlingGroup,
    Settings,
    checked_by,
)
from kvcli.parsing.credentials import CredentialOptions, credential_options
from kvcli.parsing.dispatch import LazyCommands


@click.group(
    cls=ErrorHandlingGroup,
    commands=LazyCommands(
        {
            "auth": "auth user role",
            "batch": "batch",
            "bench": "bench",
            "callers": "callers",
            "cluster": "status member finalize-upgrade",
            "contexts": "context",
            "copying": "cp mv",
            "editing": "edit",
            "environment": "exec",
            "export": "export import",
            "groups": "group",
            "health": "health",
            "history": "history diff rollback",
            "holding": "lock elect",
            "keys": "put get del cas incr",
            "leases": "lease",
            "listing": "ls",
            "locks": "locks",
            "maintenance": "usage compaction alarm hashkv move-leader",
            "quotas": "quota",
            "txn": "txn",
            "waiting": "wait",
            "watch": "watch",
        }
    ),
    sections={
        "Keys": "put get ls edit del cp mv watch incr cas",
        "Scripts": "exec wait txn batch",
        "Locks and leases": "lock locks elect group lease",
        "Files and history": "import export history diff rollback",
        "Cluster": "context health status member move-leader finalize-upgrade",
        "Access control": "auth user role",
        "Maintenance": "usage quota compaction alarm hashkv callers bench",
    },
    no_args_is_help=False,  # report a missing command like any other usage error
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
    Exit codes:
      0    success
      1    negative result, such as key not found (get) or mismatch (cas, txn)
      2    usage error; no request was sent
      3    failed (unavailable, rejected, read timed out); nothing was written
      4    unknown outcome; the write may or may not have been applied
      130  interrupted; an in-flight write may or may not have been applied
      141  broken pipe on standard output
    Errors are printed as one line on standard error.

    \b
    The options above may come before or after the command, but not after "--".
    Keys and values are raw bytes and need not be valid UTF-8.
    Put "--" before a key or value that starts with "-":  kv-client put -- -k -v

    \b
    Shell completion:
      bash:  eval "$(_KV_CLIENT_COMPLETE=bash_source kv-client)"    in ~/.bashrc
      zsh:   eval "$(_KV_CLIENT_COMPLETE=zsh_source kv-client)"     in ~/.zshrc
      fish:  _KV_CLIENT_COMPLETE=fish_source kv-client | source     in config.fish""",
)
@click.option(
    "--endpoints",
    envvar="KV_ENDPOINTS",
    multiple=True,
    default=[DEFAULT_ENDPOINT],
    show_default=True,
    show_envvar=True,
    metavar="A,B,C",
    callback=checked_by(parse_endpoints),
    help="Comma-separated server addresses (host:port or https://host:port), tried in order. "
    "By default, watch, wait, group join and group list --watch try them in random order instead. May be repeated.",
)
@click.option(
    "--timeout",
    envvar="KV_TIMEOUT",
    type=float,
    default=DEFAULT_TIMEOUT_S,
    show_default=True,
    show_envvar=True,
    metavar="S",
    callback=checked_by(validate_timeout),
    help="Time limit per request in seconds, including retries.",
)
@click.option(
    "-o",
    "--output",
    type=OUTPUT_FORMATS,
    help="Output format. In JSON, a key or value that is not valid UTF-8 goes in the field key_base64 or "
    "value_base64.  [default: table for status, member list, context list, usage, quota, hashkv and callers; "
    "otherwise plain]",
)
@credential_options
@click.version_option(__version__, prog_name="kv-client")
@click.pass_context
def main(
    ctx: click.Context, endpoints: tuple[str, ...], timeout: float, output: str | None, credentials: CredentialOptions
) -> None:
    """Command-line client for kvstore and other etcd v3 servers.

    \b
    Examples:
      kv-client put greeting hello
      kv-client get greeting
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379 status
      kv-client --context prod get greeting
      kv-client --cacert ca.crt --user web get greeting
      KV_ENDPOINTS=10.0.0.1:2379 kv-client get --prefix user/ -o json
    """
    ctx.obj = Settings(
        ",".join(endpoints),
        timeout,
        output,
        credentials,
        has_default_endpoints=ctx.get_parameter_source("endpoints") is ParameterSource.DEFAULT,
        has_default_timeout=ctx.get_parameter_source("timeout") is ParameterSource.DEFAULT,
    )
