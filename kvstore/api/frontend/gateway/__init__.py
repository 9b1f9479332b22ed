"""HTTP/1.1 on the client port: etcd's JSON gateway, health probes and metrics."""

from kvstore.api.frontend.gateway.connection import HttpConnection
from kvstore.api.frontend.gateway.probes import Probes

__all__ = ["HttpConnection", "Probes"]
