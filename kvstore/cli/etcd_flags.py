"""The flags of etcd 3.4 to 3.6 that `kvstore-etcd` ignores or refuses.

A flag is ignored only if that can neither lose data nor let in a client that etcd would keep out. The flags that take
effect are the options of `kvstore.cli.etcd.command`.
"""

from collections.abc import Mapping
from typing import Final


def _reason_by_flag(flags_by_reason: Mapping[str, str]) -> dict[str, str]:
    """Invert a table that maps each reason to the names of its flags, separated by white space."""
    return {flag: reason for reason, flags in flags_by_reason.items() for flag in flags.split()}


IGNORED: Final = _reason_by_flag(
    {
        "it tunes etcd's storage engine": """
            backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes
            compaction-batch-limit compaction-sleep-interval max-snapshots max-wals memory-mlock
            snapshot-catchup-entries snapshot-count stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer""",
        "it tunes etcd's internals": """
            downgrade-check-time feature-gates initial-election-tick-advance raft-read-timeout raft-write-timeout""",
        "this check is always on": """
            compact-hash-check-enabled compact-hash-check-time corrupt-check-time initial-corrupt-check pre-vote
            strict-reconfig-check""",
        "connection settings are fixed": """
            grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout max-concurrent-streams
            socket-reuse-address socket-reuse-port""",
        "logs go to standard error, filtered by --log-level": """
            debug enable-log-rotation log-output log-outputs log-package-levels log-rotation-config-json logger""",
        "there is no tracing or Go profiling": """
            distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate
            distributed-tracing-service-name enable-distributed-tracing enable-pprof""",
        "it only applies to discovery": """
            discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback discovery-insecure-skip-tls-verify
            discovery-insecure-transport discovery-keepalive-time discovery-keepalive-timeout discovery-key
            discovery-password discovery-proxy discovery-request-timeout discovery-srv-name discovery-user""",
        "there is no v2 API": """
            enable-v2 enable-v2v3 proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval
            proxy-write-timeout v2-deprecation""",
        "leases keep their remaining TTL through elections and restarts, unless the leader renews them in memory": """
            enable-lease-checkpoint enable-lease-checkpoint-persist""",
        "the JSON gateway needs no certificate of its own": "client-cert-file client-key-file",
        "certificates are matched with peer URLs, not source addresses": "peer-skip-client-san-verification",
        "all metrics are always exported": "metrics",
        "any number of members can be learners": "max-learners",
        "browsers are never granted cross-origin access": "cors",
        "it only applies to --auto-tls": "self-signed-cert-validity",
        "passwords are hashed with Argon2": "bcrypt-cost",
        "the cluster issues its own tokens, which every member accepts": "auth-token",
        "the JSON gateway is always on, with the same access control as gRPC": "enable-grpc-gateway",
        "the log is always kept in --data-dir": "wal-dir",
        "the log is always synced": "unsafe-no-fsync",
    }
)
"""Why each flag has no effect."""

REFUSED: Final = _reason_by_flag(
    {
        "list the members in --initial-cluster": "discovery discovery-endpoints discovery-srv discovery-token",
        "stop the node and run `kv-admin force-new-cluster DIR` once": "force-new-cluster",
        "there is no v2 proxy; connect clients to the members": "proxy",
        "enable authentication, which maps common names to users": "client-cert-allowed-cn",
        "unverified certificates identify nobody; create real ones with `kv-admin certs`": "auto-tls peer-auto-tls",
        "give --peer-cert-file both serverAuth and clientAuth usage": "peer-client-cert-file peer-client-key-file",
    }
)
"""For each unsupported flag, what to do instead.

If such a flag is given, the node refuses to start, unless the flag's value turns the feature off.
"""

ACCESS_FLAGS: Final = (
    *(
        "trusted-ca-file",
        "client-cert-auth",
        "client-crl-file",
        "client-cert-allowed-cn",
        "client-cert-allowed-hostname",
    ),
    *("peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
)
"""The flags that keep callers out, and without which a node starts all the same."""

NEVER_MISSPELLED: Final = (*ACCESS_FLAGS, "tls-min-version", "cipher-suites", "data-dir", "initial-cluster")
"""A near miss of one of these names is refused. Ignoring it could expose the store, or start an empty store."""

_OFF: Final = ("", "0", "f", "false", "off")


def is_enabled(value: str) -> bool:
    """Return whether a flag's value turns its feature on."""
    return value.lower() not in _OFF
