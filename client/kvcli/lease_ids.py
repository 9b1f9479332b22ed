"""Reads and prints lease ids in `kv-client`.

Plain output and arguments have hexadecimal ids, as in etcdctl, but JSON has decimal numbers. An id such as `16` could
therefore mean two different leases, and is refused. To keep its own output usable, `kv-client` prints a hexadecimal id
that has no letter with a leading zero, which a JSON number never has.
"""

import re
from typing import Final

import click

from kvcli.common import INT64_MAX

_LIKE_DECIMAL: Final = re.compile(r"(-?)([1-9][0-9]{1,18})")
_HEXADECIMAL: Final = re.compile(r"-?(?:0x)?[0-9a-f]{1,20}", re.IGNORECASE)


def format_lease_id(lease_id: int) -> str:
    """Format an id so that both `kv-client` and etcdctl accept it."""
    text = f"{lease_id:x}"
    match = _LIKE_DECIMAL.fullmatch(text)
    return f"{match[1]}0{match[2]}" if match else text


def to_lease_id(text: str) -> int:
    """Parse a hexadecimal id, which may be 0 or negative. Raise ValueError if it is invalid or may be decimal."""
    if _LIKE_DECIMAL.fullmatch(text):
        advice = f"if it is a decimal id from JSON, write {format_lease_id(int(text))}"
        if abs(int(text, 16)) <= INT64_MAX:
            advice += f", and if it is hexadecimal, write {format_lease_id(int(text, 16))}"
        raise ValueError(f"the lease id {text} looks decimal, but must be hexadecimal; {advice}")
    if not _HEXADECIMAL.fullmatch(text) or abs(int(text, 16)) > INT64_MAX:
        raise ValueError(f"invalid lease id {text!r}; expected a hexadecimal number such as 694d8a1f0c3e")
    return int(text, 16)


def parse_lease_id(text: str) -> int:
    """Parse an argument that names a lease, or raise `click.BadParameter`."""
    try:
        lease_id = to_lease_id(text.strip())
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if lease_id <= 0:
        raise click.BadParameter(f"invalid lease id {text!r}; expected a positive id such as 694d8a1f0c3e")
    return lease_id
