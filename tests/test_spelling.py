"""The distance by which the client and the server recognize a misspelled name."""

import pytest
from kvcommon.spelling import edit_distance


@pytest.mark.parametrize(
    ("one", "other", "typos", "with_double_cost"),
    [
        ("CERT", "CERT", 0, 0),
        ("", "KEY", 3, 3),
        ("USR", "USER", 1, 1),
        ("CART", "CERT", 1, 2),
        ("ECRT", "CERT", 1, 2),
        ("ENPIONTS", "ENDPOINTS", 2, 3),
        ("KITTEN", "SITTING", 3, 5),
    ],
)
def test_edit_distance(one, other, typos, with_double_cost):
    for pair in ((one, other), (other, one)):
        assert (edit_distance(*pair), edit_distance(*pair, change_cost=2)) == (typos, with_double_cost)
