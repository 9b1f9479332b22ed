"""HTTP/1.1 on the clients' port: the same services in JSON, and pages for probes and monitoring."""

from kvstore.frontend.gateway.connection import HttpClient, json_routes
from kvstore.frontend.gateway.json_codec import Converter
from kvstore.frontend.gateway.probes import Pages

__all__ = ["Converter", "HttpClient", "Pages", "json_routes"]
