"""Finds the clients whose certificates are overdue for renewal, so that a node can warn before they are refused.

A client presents its certificate only at the TLS handshake, so the node cannot see whether a connected client has
renewed the certificate since. What is reported therefore depends on the certificate's lifetime:

- A long-lived certificate (valid for 120 days or more) is reported from the time at which it becomes overdue, for as
  long as its connection is open.
- A short-lived certificate has probably been renewed automatically. It is reported only if it was already overdue at a
  handshake, and only for an hour after that handshake.
"""

import asyncio
import logging
from datetime import UTC, datetime, timedelta
from typing import Final
from weakref import WeakKeyDictionary

from kvstore.net.tls.certificate import EXPIRY_WARNING, Certificate

logger = logging.getLogger(__name__)

WARNING_INTERVAL_S: Final = 3600.0
# The most overdue certificates that are remembered from handshakes. It is also the most warnings that are logged in one
# `WARNING_INTERVAL_S`.
_NAMES_MAX: Final = 100


class ExpiringClients:
    """The overdue certificates of one port's clients, by common name."""

    def __init__(self) -> None:
        self._long_lived: WeakKeyDictionary[asyncio.BaseTransport, Certificate] = WeakKeyDictionary()
        # The certificates that were overdue at a handshake, by common name. Each comes with the time at which it stops
        # being reported.
        self._presented: dict[str, tuple[Certificate, datetime]] = {}
        self._warned: set[str] = set()  # the common names that have been logged in this interval

    def add(self, certificate: Certificate, connection: asyncio.BaseTransport) -> None:
        """Record a certificate that a handshake has accepted, and warn if its renewal is overdue.

        If an earlier handshake presented an overdue certificate with the same common name, the record of that handshake
        is dropped.
        """
        now = datetime.now(UTC)
        name = certificate.common_name
        if certificate.not_after - certificate.overdue_at == EXPIRY_WARNING:
            self._long_lived[connection] = certificate
        self._presented.pop(name, None)
        if certificate.overdue_at < now:
            until = min(certificate.not_after, now + timedelta(seconds=WARNING_INTERVAL_S))
            self._presented[name] = (certificate, until)
            if len(self._presented) > _NAMES_MAX:
                del self._presented[next(iter(self._presented))]  # the oldest
            self._warn(certificate)

    def overdue(self) -> dict[str, Certificate]:
        """Return the overdue certificates that are in use."""
        now = datetime.now(UTC)
        certificates = {name: certificate for name, (certificate, until) in self._presented.items() if now < until}
        for connection, certificate in self._long_lived.items():
            if certificate.overdue_at < now and not connection.is_closing():
                certificates[certificate.common_name] = certificate
        return certificates

    async def watch(self) -> None:
        """Repeat the warnings once in each interval, until cancelled."""
        while True:
            await asyncio.sleep(WARNING_INTERVAL_S)
            self._warned.clear()
            for certificate in self.overdue().values():
                self._warn(certificate)

    def _warn(self, certificate: Certificate) -> None:
        name = certificate.common_name
        if name not in self._warned and len(self._warned) < _NAMES_MAX:
            self._warned.add(name)
            fields = {"user": name, "expires": certificate.not_after}
            message = "a client's certificate expires soon; renew it, and have the client connect again"
            logger.warning(message, extra=fields)
