"""Loads a node's TLS credentials for its client port and its peer port, and exports metrics about them.

`Server.start` creates the `NodeTls` first, so that an unusable certificate is reported before anything is written. It
then runs `NodeTls.watch` in the background, so that certificates can be replaced without a restart.
"""

import asyncio
import logging
from collections.abc import Iterator
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.net.tls import Certificate, TlsConfigError, TlsCredentials
from kvstore.net.tls.expiry import ExpiringClients
from kvstore.server.config.server_config import Address, ServerConfig

logger = logging.getLogger(__name__)

_PLAINTEXT_WARNING_INTERVAL_S: Final = 60.0


class NodeTls(Collector):
    """Loads the certificates that `config` specifies.

    Attributes:
        client: Credentials of the client port, or None for plaintext.
        peer: Credentials of incoming and outgoing peer connections, or None for plaintext.

    Raises:
        TlsConfigError: If a file is unusable, if the peer certificate is not valid for a server, or if it was issued
            for another node id.
    """

    def __init__(self, config: ServerConfig) -> None:
        self._config = config
        self._expiring_clients = ExpiringClients()
        self.client = self._load_client_credentials()
        self.peer = self._load_peer_credentials()
        ports = {"client": self.client, "peer": self.peer}
        self._by_port = {port: credentials for port, credentials in ports.items() if credentials}  # only ports with TLS

    def _load_client_credentials(self) -> TlsCredentials | None:
        if self._config.client_tls is None:
            return None
        return TlsCredentials(
            self._config.client_tls, check_own_names=self._check_advertised_hosts, clients=self._expiring_clients
        )

    def _load_peer_credentials(self) -> TlsCredentials | None:
        config = self._config
        if config.peer_tls is None:
            return None
        # This node's own certificate for the peer port is checked in one of two ways. If the certificate contains node
        # ids, one of them must be this node's id. Otherwise the certificate must be valid for the host in this node's
        # peer address.
        addresses = [str(config.advertise_peer)]
        check_names = partial(Certificate.node_mismatch_reason, node_id=config.node_id, addresses=addresses)
        credentials = TlsCredentials(config.peer_tls, check_own_names=check_names)

        # `TlsCredentials` only logs a warning if `check_names` finds a mismatch. A warning is enough for a wrong host.
        # But a wrong node id must be an error, and so must a certificate that is not valid for a server. So run the
        # check again here, with no addresses, so that it skips the host.
        problem = credentials.current.certificate.node_mismatch_reason(config.node_id, addresses=())
        if problem:
            raise TlsConfigError(f"{credentials.config.cert_file}: {problem}")
        return credentials

    def credentials_for(self, address: Address) -> TlsCredentials | None:
        """Return the credentials for a client or metrics address, or None if it is to use plaintext."""
        return None if address.is_unix or address in self._config.plaintext_addresses else self.client

    def warn(self) -> None:
        """Log any warnings about this node's own certificates, as `watch` does when it starts."""
        for credentials in self._by_port.values():
            credentials.warn()

    async def watch(self) -> None:
        """Reload changed files, and warn of expiring certificates and of unauthenticated peers, until cancelled."""
        watchers = [credentials.watch() for credentials in self._by_port.values()]
        await asyncio.gather(*watchers, self._expiring_clients.watch(), self._warn_of_plaintext_peers())

    async def _warn_of_plaintext_peers(self) -> None:
        """Warn periodically for as long as the peer port accepts plaintext connections as well as TLS."""
        while self.peer and self.peer.config.accepts_plaintext:
            logger.warning("peers are not authenticated until this node runs with --peer-tls-mode require")
            await asyncio.sleep(_PLAINTEXT_WARNING_INTERVAL_S)

    def collect(self) -> Iterator[Metric]:
        """Yield the TLS metrics, which have no samples for a plaintext port."""
        expiry = GaugeMetricFamily(
            "kvstore_tls_certificate_expiry_timestamp_seconds",
            "Unix time at which this node's certificate, or the first of its intermediate and trusted CAs, expires.",
            labels=["port", "certificate"],
        )
        reload_failed = GaugeMetricFamily(
            "kvstore_tls_reload_failed", "1 if the TLS files on disk are unusable.", labels=["port"]
        )
        failures = CounterMetricFamily(
            "kvstore_tls_handshake_failures_total", "Incoming TLS handshakes that failed.", labels=["port"]
        )

        for port, credentials in self._by_port.items():
            expiry.add_metric([port, "node"], credentials.current.certificate.not_after.timestamp())
            if authorities := credentials.current.intermediates + credentials.current.authorities:
                first_expiry = min(authority.not_after for authority in authorities)
                expiry.add_metric([port, "ca"], first_expiry.timestamp())
            reload_failed.add_metric([port], credentials.reload_error is not None)
            failures.add_metric([port], credentials.handshake_failures)
        yield from (expiry, reload_failed, failures)

        clients = GaugeMetricFamily("kvstore_tls_expiring_clients", "Users whose certificate is overdue for renewal.")
        if self.client is not None:
            clients.add_metric([], len(self._expiring_clients.overdue()))
        yield clients

    def _check_advertised_hosts(self, certificate: Certificate) -> str | None:
        """Return why the certificate does not match the advertised HTTPS client URLs, or None if it does."""
        urls = [url for url in self._config.advertise_client.split(",") if url.startswith("https://")]
        if not urls:
            return None
        hosts = [urlsplit(url).hostname or "" for url in urls]
        return certificate.host_mismatch_reason(hosts)
