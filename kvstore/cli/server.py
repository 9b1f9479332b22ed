"""The `kv-server` command, which runs one node.

Most flags are generated from the fields of `ServerConfig` and `TlsFlags`. This module arranges them in `--help`, reads
`--config`, and formats start-up errors. Such an error may carry *remedies*: changes to the flags that would fix it.
"""

import logging
import os
import textwrap
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

import click
from kvcommon import shell
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text

from kvstore.acceptor_log.directory import holds_store
from kvstore.cli.home_paths import expand_home, expand_paths
from kvstore.cli.node_command import (
    HELP_SETTINGS,
    InvalidSetting,
    check_values,
    find_blank_settings,
    is_blank,
    refuse_misspelled_variables,
    run_command,
    run_node,
    warn_of_blank_settings,
    warn_of_unknown_variables,
)
from kvstore.cli.tls_flags import TlsFlags
from kvstore.server.config.files import load_toml
from kvstore.server.config.server_config import ConfigError, ServerConfig
from kvstore.server.config.settings import Remedy, StartError, options
from kvstore.server.embedding.owners import EMBEDDED_CONFIG
from kvstore.server.monitoring.logs import configure_logging
from kvstore.server.process import serve
from kvstore.server.startup.empty_directory import describe_empty_directory
from kvstore.server.startup.refusals import ClusterMismatch, ReplacementNeeded
from kvstore.server.tls import NodeTls
from kvstore.system import failpoints
from kvstore.system.node_output import JSON_START_ERROR_VARIABLE
from kvstore.system.options import ListOption, SingleOption
from kvstore.system.volumes import describe_missing_volume, describe_unshared_locks

logger = logging.getLogger(__name__)

# A blank value for one of these settings is an error. Falling back to the default could let in unauthorized clients,
# start an empty store, or lose audit records or history.
_NEVER_BLANK: Final = {
    "config",
    "data_dir",
    "audit_log",
    "auto_compaction_retention",
    *(field.name for field in fields(TlsFlags)),
}
# The KV_ variables of the clients and of `kv-cluster`, and the variables that `kv-client` sets for a command.
_OTHER_VARIABLES: Final = (
    *("ENDPOINTS", "TIMEOUT", "CACERT", "CERT", "KEY", "USER", "PASSWORD", "PASSWORD_FILE", "CONTEXT"),
    *("EVENT", "EVENT_KEY", "EVENT_REVISION", "FENCING_TOKEN", "LOCK_KEY", "MEMBER_ID", "CLUSTER_DATA_DIR"),
    *("INHERITED_ENDPOINTS", "WITHHELD_ENDPOINTS"),
    "CONFIG_DIR",  # resembles CONFIG, but a directory cannot be meant for --config
    "AUTH_TOKEN",  # resembles AUTH_TOKEN_TTL, but is a usual name for the credential of a hosted key-value service
)

# The headings of `--help`, and the flags under each.
SECTIONS: Final = {
    "Start a node": "--id --peers --data-dir --require-init --certs-dir --insecure --config --dry-run",
    "Join a running cluster": "--join --learner --replace --auto-join",
    "Addresses": """
        --listen-client --listen-peer --advertise-client --advertise-peer --peer-addresses --listen-metrics-urls""",
    "Logs and metrics": """
        --log-level --log-format --audit-log --warning-unary-request-duration --metrics-folder-names
        --metrics-user-names""",
    "History and space": """
        --auto-compaction-retention --auto-compaction-mode --quota-backend-bytes --quota-index-bytes
        --disk-free-min-mib""",
    "Clients": """
        --max-request-bytes --max-txn-ops --max-client-memory-bytes --watch-progress-interval --auth-token-ttl
        --host-whitelist""",
    "Elections and replication": """
        --leader-priority --heartbeat-ms --election-timeout-ms --log-retention-slots --log-retention-mib""",
    "TLS for clients, with your own certificates": """
        --cert-file --key-file --trusted-ca-file --client-cert-auth --client-crl-file --client-cert-allowed-hostname""",
    "TLS for peers, with your own certificates": """
        --peer-cert-file --peer-key-file --peer-trusted-ca-file --peer-crl-file --peer-cert-allowed-cn
        --peer-cert-allowed-hostname""",
    "TLS policy": "--peer-tls-mode --tls-min-version --cipher-suites",
    "Help": "--version --help",
}

EPILOG: Final = """\b
Examples:
  # A single node on 127.0.0.1:2379
  kv-server
  # Node 1 of three, serving clients on its peer port minus 1
  kv-server --id 1 --peers 1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400
  # Add node 4 to that cluster while it runs
  kv-server --id 4 --listen-peer 127.0.0.1:2410 --join 127.0.0.1:2379
  # Replace node 3, which has lost its data directory
  kv-server --id 3 --listen-peer 127.0.0.1:2400 --join 127.0.0.1:2379 \\
    --replace --data-dir "$PWD/kv-data/3"
  # Node 1 of three machines, with certificates from `kv-admin certs init`
  kv-server --id 1 --peers 1=db1:2380,2=db2:2380,3=db3:2380 --certs-dir certs
  # Settings from a file, with lines such as: heartbeat-ms = 50
  kv-server --config node1.toml

Every flag has an environment variable: --data-dir is KV_DATA_DIR. Flags override the environment, which overrides the
configuration file. Repeating a flag that takes a list extends the list.

The node refuses a variable that looks like a misspelled setting, such as KV_DATADIR. With TLS, it also refuses the
shortened name of a setting that keeps callers out, such as KV_CRL_FILE. It warns of other unknown KV_ variables.

The node ignores an empty setting, and logs a warning. An empty value is an error, however, for the TLS settings,
--data-dir, --config, --audit-log and --auto-compaction-retention, and for --peers if the node would found a cluster.
On the command line, some other flags such as --id also refuse an empty value. A path may begin with ~.

The exit status is 0 after SIGTERM, SIGINT or removal from the cluster, and 1 after a fatal error. It is 2 if the node
cannot start because of its settings, its data directory or an earlier removal from the cluster."""


class _SectionedCommand(click.Command):
    sections = SECTIONS

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the flags under their headings. Each description goes below its flag, as some flags fill half a line."""
        records = {flag: option.get_help_record(ctx) for option in self.get_params(ctx) for flag in option.opts}
        indent = " " * 6
        # Do not break at hyphens, so that the name of a flag is never split across lines.
        wrapper = textwrap.TextWrapper(formatter.width, indent, indent, break_on_hyphens=False)
        for heading, flags in self.sections.items():
            with formatter.section(heading):
                for flag in flags.split():
                    if record := records[flag]:
                        usage, description = record
                        formatter.write(f"  {usage}\n{wrapper.fill(description)}\n")


def _load_config(context: click.Context, _parameter: click.Parameter, path: str | None) -> None:
    """Make the settings in the `--config` file the defaults of the other flags (a click callback)."""
    if path is None:
        return
    settings = load_toml(Path(expand_home(path, flag="--config")))
    valid_names = sorted(str(option.name) for option in context.command.params if option.expose_value)
    booleans = {option.name for option in context.command.params if option.type.name == "boolean"}
    for option in context.command.params:
        items = settings.get(str(option.name))
        if isinstance(option, ListOption) and isinstance(items, list):
            settings[str(option.name)] = ",".join(map(str, items))

    for name, value in settings.items():
        if has_key_text(value):
            raise InvalidSetting(f"{name} {KEY_TEXT_PROBLEM}", path)
        if name not in valid_names:
            raise InvalidSetting(f"unknown setting {name!r}; expected one of {', '.join(valid_names)}", path)
        if name in booleans:
            if is_blank(value) or not isinstance(value, bool | str):
                raise InvalidSetting(f"{name} is {value!r}; expected true or false", path)
        elif type(value) not in (str, int) or "\0" in str(value):
            raise InvalidSetting(f"{name} is {value!r}; expected a string or an integer", path)
    # Convert the values to strings, so that they get the same checks as values on the command line. For example, if the
    # file gave an integer for a path, click would otherwise treat it as a file descriptor.
    context.default_map = {name: str(value) for name, value in settings.items()} | dict(context.default_map or {})


@click.command(
    cls=_SectionedCommand,
    epilog=EPILOG,
    params=options("kv-server", ServerConfig, TlsFlags),
    context_settings={"auto_envvar_prefix": "KV", "allow_extra_args": True, **HELP_SETTINGS},
)
@click.option(
    "--config",
    cls=SingleOption,
    metavar="FILE",
    is_eager=True,
    expose_value=False,
    callback=_load_config,
    help="TOML file whose keys are the names of these flags.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    allow_from_autoenv=False,
    help="Check the settings and the TLS files, and exit. This opens no port and no database, so it is safe while "
    "the node is running.",
)
@click.version_option(package_name="paxos-kvstore", message="%(prog)s %(version)s", allow_from_autoenv=False)
@click.pass_context
def command(context: click.Context, /, *, dry_run: bool, **settings: Any) -> None:
    """Run one node of a replicated key-value store with the etcd v3 API.

    A node talks to the other nodes on its address in --peers, and serves clients on a second port. Once the node is
    ready, it prints a kv-client command that connects to it. A new cluster starts only when all of its nodes are
    running. From then on, the cluster is available as long as a majority of its voters is running.

    \b
    Three nodes on this machine, each in its own terminal:
      kv-server --id 1 --peers 1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400
      kv-server --id 2 --peers 1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400
      kv-server --id 3 --peers 1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400
    They serve clients on the ports 2379, 2389 and 2399:
      export KV_ENDPOINTS=127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399
      kv-client put greeting hello
      python -c 'from kvclient import Client; \\
        print(Client.from_env().get("greeting").value)'
    """  # noqa: D301 - click needs a literal backspace
    is_embedded = settings["embedded_socket"] is not None
    try:
        _refuse_extra_arguments(context.args, settings["peers"])
        check_values(context)
        refuse_misspelled_variables(context, guarded=_variable_settings(context.command), others=_OTHER_VARIABLES)
        blank = find_blank_settings(context)
        if refused := blank.keys() & _NEVER_BLANK:
            raise ConfigError(f"{blank[min(refused)]} is empty; give it a value, or leave it out to use the default")
        config = _build_config(expand_paths(settings))
        if "peers" in blank and config.may_bootstrap and not holds_store(config.data_dir):
            raise ConfigError(
                f"{blank['peers']} is empty, so this node would found a cluster of its own; list the nodes, or leave "
                "the setting out to run a single node"
            )
        configure_logging(level=config.log_level, log_format=config.log_format, node_id=config.node_id)
        warn_of_blank_settings(list(blank.values()))
        internal = (name.removeprefix("KV_") for name in (failpoints.FAILPOINTS_ENV_VAR, JSON_START_ERROR_VARIABLE))
        warn_of_unknown_variables(context.command, others=(*_OTHER_VARIABLES, *internal))
        if dry_run:
            _report_dry_run(config)
        else:
            _run(config)
    except StartError as error:
        if not error.remedies:
            raise
        if is_embedded:
            raise StartError(". ".join([error.problem, *map(_as_keywords, error.remedies)])) from error
        separator = ". " if len(error.remedies) == 1 else "\n  "
        raise StartError(separator.join([error.problem, *map(Remedy.as_command, error.remedies)])) from error


def _report_dry_run(config: ServerConfig) -> None:
    """Report what would keep the node from starting or from serving its clients. This changes no file."""
    NodeTls(config).warn()
    if config.require_init and not holds_store(config.data_dir):
        state = "is empty" if config.data_dir.is_dir() else "does not exist, so the node would exit"
        logger.warning("the data directory %s", state, extra={"reason": describe_empty_directory(config)})
    elif problem := describe_missing_volume(config.data_dir) or describe_unshared_locks(config.data_dir):
        raise ConfigError(f"--data-dir {config.data_dir}: {problem}")
    if not config.admits_anyone and config.exposed_addresses_without_client_certificates():
        logger.warning("unless authentication is enabled, clients on other hosts need a certificate, or --insecure")
    click.echo("the settings are valid; no node was started")


def _variable_settings(program: click.Command) -> list[str]:
    """Return the names of the settings that a user can give as environment variables."""
    flags = [option for option in program.params if isinstance(option, click.Option)]
    return [str(flag.name) for flag in flags if flag.allow_from_autoenv and not flag.hidden]


def _refuse_extra_arguments(arguments: list[str], peers: str | None) -> None:
    """Raise `ConfigError` for positional arguments. If they look like more peers, suggest the corrected `--peers`."""
    if not arguments:
        return
    problem = f"got unexpected extra arguments ({shell.join(arguments)})"
    joined = ",".join([peers or "", *arguments])
    entries = dict.fromkeys(entry for entry in joined.split(",") if entry)
    are_addresses = all(":" in argument for argument in arguments)
    if peers is None or len(entries) < 2 or not are_addresses:
        raise ConfigError(f"{problem}; every setting is a flag, and lists are separated by commas, without spaces")
    raise ConfigError(problem, Remedy("If they belong to --peers", {"peers": ",".join(entries)}))


def _build_config(settings: dict[str, Any]) -> ServerConfig:
    """Build the `ServerConfig`, or raise `ConfigError`.

    Two setups are refused here: ports without TLS that other machines can reach, unless `--insecure` is given, and an
    embedded store that belongs to another user.
    """
    client_tls, peer_tls = TlsFlags.pop_from(settings).for_node(settings["id"] or 1)
    config = ServerConfig.build(client_tls=client_tls, peer_tls=peer_tls, **settings)
    exposed = () if config.insecure else config.exposed_plaintext_addresses()
    if exposed:
        raise ConfigError(
            f"refusing to listen on {' and '.join(map(str, exposed))} without TLS. Either create certificates with "
            f"'kv-admin certs init {config.node_id}=HOST ...' and add --certs-dir certs, or add --insecure if everyone "
            "on the network may read and change all data"
        )

    embedded_config = config.data_dir / EMBEDDED_CONFIG
    if os.path.exists(embedded_config):
        owner = embedded_config.stat().st_uid
        # Require this process to run as the store's owner. Otherwise it would create files that the owner cannot open.
        if owner != os.geteuid():
            raise ConfigError(f"{config.data_dir} is an embedded store that belongs to user {owner}; run as that user")
    return config


def _run(config: ServerConfig) -> None:
    try:
        failpoints.arm(os.environ.get(failpoints.FAILPOINTS_ENV_VAR, ""))  # lets tests inject crashes
    except ValueError as error:
        raise ConfigError(str(error)) from error
    try:
        run_node(serve(config))
    except ReplacementNeeded as error:
        # Suggest --replace, unless the flags already allow a replacement.
        if config.replace or config.auto_join:
            raise
        data_dir_flag = {} if config.data_dir.is_absolute() else {"data_dir": str(config.data_dir.absolute())}
        remedy = Remedy(f"If node {config.node_id} has lost its data", {**data_dir_flag, "replace": True})
        problem = (
            f"{error.problem}. Wrong folder or --data-dir? This node looked in {config.data_dir.absolute()}. If its "
            "data is elsewhere, start it from the folder that it ran in before, or pass its data directory as "
            "--data-dir. Use --replace only if the data is lost, because the old data directory can never be used "
            "again afterwards. A replacement needs a quorum of the old members; without one, see "
            "docs/operate/recover.md#quorum-loss"
        )
        raise ClusterMismatch(problem, remedy) from error


def _as_keywords(remedy: Remedy) -> str:
    """Phrase a remedy as keyword arguments of `kvstore.open`, since the user of an embedded store passes no flags."""
    if not remedy.flags:
        return str(remedy)
    keywords = ", ".join(f"{name}={value!r}" for name, value in remedy.flags.items())
    return f"{remedy.condition}, open it with {keywords}"


def main() -> None:
    """Run `kv-server`."""
    run_command(command, "kv-server")


if __name__ == "__main__":
    main()
