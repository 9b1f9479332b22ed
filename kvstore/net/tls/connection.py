"""TLS connections."""

import asyncio


def client_common_name(transport: asyncio.BaseTransport) -> str | None:
    """Return the common name (CN) of a connection's verified client certificate, if it may identify a user."""
    subject = (transport.get_extra_info("peercert") or {}).get("subject", ())
    names = [value for part in subject for name, value in part if name == "commonName"]
    return names[0] if len(names) == 1 else None
