"""All that the client port serves besides gRPC: etcd's JSON gateway, health probes, metrics and the web console."""

from kvstore.api.frontend.gateway.connection import HttpConnection
from kvstore.api.frontend.gateway.handlers import Gateway
from kvstore.api.frontend.gateway.probes import Probes

__all__ = ["Gateway", "HttpConnection", "Probes"]
