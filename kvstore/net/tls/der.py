"""Reads DER, the encoding of certificates and revocation lists (ITU-T X.690).

`cryptography` refuses a whole certificate for a flaw that OpenSSL and etcd tolerate, and that real CAs produce.
Examples are an `&` in a PrintableString, and a default value that is spelled out, such as `critical=FALSE`. This module
only splits the encoding into its values. OpenSSL decides whether a certificate is valid.

Every function raises `ValueError` if its input is malformed.
"""

from datetime import UTC, datetime
from typing import Final, NamedTuple

INTEGER: Final = 0x02
BIT_STRING: Final = 0x03
OCTET_STRING: Final = 0x04
OBJECT_IDENTIFIER: Final = 0x06
SEQUENCE: Final = 0x30
SET: Final = 0x31

_UTC_TIME: Final = 0x17
_GENERALIZED_TIME: Final = 0x18
_WIDE_STRINGS: Final = {0x1C: "utf-32-be", 0x1E: "utf-16-be"}  # UniversalString and BMPString
_LONG_LENGTH: Final = 0x80


class Value(NamedTuple):
    """One encoded value, without its length."""

    tag: int
    content: bytes

    def expect(self, tag: int) -> bytes:
        """Return the content of a value that must have `tag`."""
        if self.tag != tag:
            raise ValueError(f"expected the DER tag {tag:#x}, but found {self.tag:#x}")
        return self.content

    def items(self, tag: int = SEQUENCE) -> list["Value"]:
        """Return the values within this value, which must have `tag`."""
        return _split(self.expect(tag))

    def integer(self) -> int:
        """Decode an INTEGER."""
        return int.from_bytes(self.expect(INTEGER), signed=True)

    def text(self, errors: str = "strict") -> str:
        """Decode a string of any type. `errors` is as for `bytes.decode`."""
        return self.content.decode(_WIDE_STRINGS.get(self.tag, "utf-8"), errors)

    def time(self) -> datetime:
        """Decode a time in one of the two forms of RFC 5280, section 4.1.2.5."""
        if self.tag == _UTC_TIME:
            digits = (b"19" if self.content >= b"50" else b"20") + self.content
        else:
            digits = self.expect(_GENERALIZED_TIME)
        return datetime.fromisoformat(f"{digits[:8].decode()}T{digits[8:].decode()}").replace(tzinfo=UTC)


def parse(data: bytes) -> Value:
    """Return the only value in `data`."""
    (value,) = _split(data)
    return value


def _split(data: bytes) -> list[Value]:
    values = []
    end = 0
    while end < len(data):
        tag, length = data[end : end + 2]
        start = end + 2
        if length == _LONG_LENGTH or tag == 0:
            raise ValueError("a DER value has no tag or no length")
        if length > _LONG_LENGTH:  # the lower bits say how many bytes the real length takes
            length_bytes = length - _LONG_LENGTH
            length = int.from_bytes(data[start : start + length_bytes])
            start += length_bytes
        end = start + length
        if end > len(data):
            raise ValueError("a DER value is cut off")
        values.append(Value(tag, data[start:end]))
    return values
