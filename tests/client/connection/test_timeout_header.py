"""The deadline that a server is given never comes before the client's own."""

import re

import pytest
from kvclient._connection.pool import timeout_header
from kvclient.model.arguments import TIMEOUT_MAX_S


@pytest.mark.parametrize("timeout_s", [1e-9, 0.999, 1, 1.001, 10.9999, 11, 100_000.5, TIMEOUT_MAX_S])
def test_timeout_is_never_rounded_down(timeout_s):
    _, value = timeout_header(timeout_s)
    assert re.fullmatch(r"[0-9]{1,8}S", value)  # gRPC allows 8 digits
    assert timeout_s <= int(value[:-1]) < timeout_s + 1
