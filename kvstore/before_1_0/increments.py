"""Commands with several increments. Early builds merged up to 512, each of which makes its own revision."""

import re

from kvproto.command_pb2 import Increment


def cut_increment(request: Increment, text: bytes, revisions: int) -> None:
    """Drop the deltas that follow the first `revisions` writes to a counter whose value is `text`, empty if missing.

    A delta that overflows writes nothing.
    """
    value = int(text) if re.fullmatch(rb"-?[0-9]{1,19}", text) else 0
    for index, delta in enumerate(request.deltas):
        if not revisions:
            del request.deltas[index:]
            return
        if -(2**63) <= value + delta < 2**63:
            value = value + delta
            revisions = revisions - 1
