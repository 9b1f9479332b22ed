"""Carries the fields of kvstore's own errors as a `google.rpc.ErrorInfo`. Unlike most of this package, written by hand.

gRPC libraries can decode that form, and proxies that drop other trailers pass it on as part of the status.
"""

import base64
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvproto.error_details_pb2 import Detail, ErrorInfo, Status
from kvproto.status import Code

_TYPE_URL: Final = "type.googleapis.com/google.rpc.ErrorInfo"
_DOMAIN: Final = "kvstore"


class ErrorDetails(NamedTuple):
    """What a program may rely on in an error whose text is not etcd's.

    Attributes:
        reason: A `Reason`, possibly of a later release, or empty.
        cluster_id: With `Reason.CLUSTER_CHANGED`, the id of the server's cluster. Otherwise 0.
    """

    reason: str = ""
    cluster_id: int = 0

    def to_trailer(self, code: Code, message: str) -> str:
        """Return the value of `grpc-status-details-bin`, which repeats the status, or "" if there is no reason."""
        if not self.reason:
            return ""
        info = ErrorInfo(reason=self.reason, domain=_DOMAIN, metadata=self._metadata())
        detail = Detail(type_url=_TYPE_URL, value=info.SerializeToString())
        status = Status(code=code, message=message, details=[detail])
        return base64.b64encode(status.SerializeToString()).decode().rstrip("=")

    def to_json(self) -> dict[str, Any]:
        """Return the members to add to an error of the JSON gateway: `details`, or none if there is no reason."""
        if not self.reason:
            return {}
        info = {"@type": _TYPE_URL, "reason": self.reason, "domain": _DOMAIN, "metadata": self._metadata()}
        return {"details": [info]}

    @classmethod
    def from_trailer(cls, trailer: bytes) -> "ErrorDetails":
        """Decode the value of `grpc-status-details-bin`. Malformed details and those of other software are ignored."""
        try:
            status = Status.FromString(base64.b64decode(trailer + b"=="))  # senders may omit the padding
            infos = [ErrorInfo.FromString(detail.value) for detail in status.details if detail.type_url == _TYPE_URL]
            for info in infos:
                if info.domain == _DOMAIN:
                    return cls(info.reason, int(info.metadata.get("cluster_id", "0"), 16))
        except (DecodeError, ValueError):
            pass
        return cls()

    def _metadata(self) -> dict[str, str]:
        return {"cluster_id": f"{self.cluster_id:x}"} if self.cluster_id else {}
