"""A client's certificates and password."""

from dataclasses import dataclass, field
from os import PathLike


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """The security arguments of `Client`, which documents them."""

    ca_cert: str | PathLike[str] | None = None
    cert: str | PathLike[str] | None = None
    key: str | PathLike[str] | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
