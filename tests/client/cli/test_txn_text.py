"""The parser for the input of `kv-client txn`."""

from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kvcli.commands.txn_text import parse_transaction
from kvcli.lease_ids import format_lease_id
from kvclient import Compare, Delete, Get, Put
from kvcommon.errors import FormatError
from kvcommon.shell import quote


def parse(text: bytes):
    parts = parse_transaction(text)
    return parts.comparisons, parts.success, parts.failure


def test_three_blocks():
    text = b'value("k") = "v"\nmod("k") > 3\n\nput k v\n\nget k\ndel k\n'
    assert parse(text) == (
        [Compare.value("k") == b"v", Compare.mod("k") > 3],
        [Put("k", "v")],
        [Get("k"), Delete("k")],
    )


def test_blocks_may_be_empty_or_omitted():
    assert parse(b"") == ([], [], [])
    assert parse(b"version(k) = 0") == ([Compare.absent("k")], [], [])
    assert parse(b"\nput k v") == ([], [Put("k", "v")], [])
    assert parse(b"\n\nget k") == ([], [], [Get("k")])
    assert parse(b"\n\nget k\n\n\n\n") == ([], [], [Get("k")])


@given(st.integers(0, 2**63 - 1))
@example(0x10)  # has no letter
@example(0x694DA2E2CE506203)
def test_lease_id_is_hexadecimal(lease_id):
    printed = format_lease_id(lease_id).encode()
    for text in (b'lease(k) = "0x%x"' % lease_id, b"lease(k) = %017X" % lease_id, b"lease(k) = " + printed):
        assert parse(text) == ([Compare.lease("k") == lease_id], [], [])


@pytest.mark.parametrize("operand", [b"7587900042196836867", b"8000000000000000", b'""', b"g"])
def test_lease_id_that_is_not_a_hexadecimal_int64_is_refused(operand):
    with pytest.raises(FormatError):
        parse(b"lease(k) = " + operand)


@given(st.integers(-(2**63) + 1, 2**63 - 1))
@example(16)
@example(1_700_000_000_000_000)
def test_decimal_lease_id_matches_or_is_refused(lease_id):
    with suppress(FormatError):
        assert parse(b"lease(k) = %d" % lease_id) == ([Compare.lease("k") == lease_id], [], [])


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("quotes", ["\u201c\u201d", "\u2018\u2019", "\u201e\u201c", "\xab\xbb", "``"])
@pytest.mark.parametrize(
    "line", ["version({}owner{}) = 0", "value(k) != {}v{}", "\nput k {}v{}", "\nput {}a b{}", "\ndel --prefix {}a/{}"]
)
def test_false_quotes_are_refused(line, quotes, encoding):
    with pytest.raises(FormatError):
        parse(line.format(*quotes).encode(encoding))


@pytest.mark.parametrize("character", ["\xa0", "\u200b", "\ufeff"])
def test_invisible_character_needs_quotes(character):
    for line in (f"version({character}k{character}) = 0\n\nput k {character}v", f"\nput k v{character}"):
        with pytest.raises(FormatError):
            parse(line.encode())
    assert parse(f'\nput k "{character}"'.encode())[1] == [Put("k", character)]


def test_curly_quotes_may_be_part_of_a_value():
    text = '\nput a "\u201cyes\u201d"\nput b it\u2019s'
    assert parse(text.encode())[1] == [Put("a", "\u201cyes\u201d"), Put("b", "it\u2019s")]


@pytest.mark.parametrize("text", [b'version("k") = 0\n\nput k "one two"\n', b"\nput k v\n", b"# note\n\nget k"])
def test_byte_order_mark_and_crlf_change_nothing(text):
    for variant in (text, text.replace(b"\n", b"\r\n")):
        assert parse(variant) == parse(b"\xef\xbb\xbf" + variant) == parse(text)


def test_comments_and_whitespace_are_ignored():
    assert parse(b"# a comment\r\n  version(k) = 0\r\n\t\r\n  # then\r\n  put k v\r\n") == (
        [Compare.absent("k")],
        [Put("k", "v")],
        [],
    )


@pytest.mark.parametrize(
    ("line", "comparison"),
    [
        (b"value(k) = v", Compare.value("k") == b"v"),
        (b"value(k)!=v", Compare.value("k") != b"v"),
        (b"value ( k ) < 'a b'", Compare.value("k") < b"a b"),
        (b'value("k)") > "("', Compare.value("k)") > b"("),
        (b'value(k) = ""', Compare.value("k") == b""),
        (b"value(k) = 50", Compare.value("k") == b"50"),
        (b'value(k) > "50"', Compare.value("k") > b"50"),
        (b"value(k) > 0050", Compare.value("k") > b"0050"),
        (b"value(k) > 0", Compare.value("k") > b"0"),
        (b"value(k) < 2027-01-08", Compare.value("k") < b"2027-01-08"),
        (b"version(k) = 1", Compare.version("k") == 1),
        (b"create(k) != 2", Compare.create("k") != 2),
        (b'mod(k) < "3"', Compare.mod("k") < 3),
        (b"mod(k) > -9223372036854775807", Compare.mod("k") > -(2**63 - 1)),
        (b"lease(k) > 7fffffffffffffff", Compare.lease("k") > 2**63 - 1),
        (rb"value($'\xff') = $'\xfe'", Compare.value(b"\xff") == b"\xfe"),
    ],
)
def test_comparisons(line, comparison):
    assert parse(line) == ([comparison], [], [])


@pytest.mark.parametrize("relation", [b" > ", b"<"])
@pytest.mark.parametrize("number", [b"50", b"-3", b"+50", b"2.5", b"0.5", b"1e3", b"1_000"])
def test_value_is_not_ordered_against_a_number(relation, number):
    """The store orders bytes, so a stock of 9 would count as more than 50."""
    with pytest.raises(FormatError, match="line 1"):
        parse(b'value("stock")' + relation + number)


@pytest.mark.parametrize(
    ("line", "operation"),
    [
        (b"put k v", Put("k", "v")),
        (b'put \'a b\' "c \\" d"', Put("a b", 'c " d')),
        (b"put a\\ b ''", Put("a b", "")),
        (b"put k '#'", Put("k", "#")),
        (rb"put k $'one\n\n# two'", Put("k", "one\n\n# two")),
        (rb"put k $'it\'s\t\"\\'", Put("k", "it's\t\"\\")),
        (rb'put k "\$5 \` \\ \n"', Put("k", r"$5 ` \ \n")),
        (b"put $k $5$", Put("$k", "$5$")),
        (b"put k it\\'s", Put("k", "it's")),
        (b"get k", Get("k")),
        (b"get --prefix ''", Get("", prefix=True)),
        (b"del k", Delete("k")),
        (b"del --prefix k", Delete("k", prefix=True)),
    ],
)
def test_operations(line, operation):
    assert parse(b"\n" + line + b"\n\nget after") == ([], [operation], [Get("after")])


def shell_quote(raw: bytes) -> bytes:
    return quote(raw).encode()


@given(key=st.binary(min_size=1), value=st.binary())
def test_quoted_bytes_round_trip(key, value):
    text = b"value(%b) = %b\n\nput %b %b\n" % (
        shell_quote(key),
        shell_quote(value),
        shell_quote(key),
        shell_quote(value),
    )
    (comparison,), (put,), _ = parse(text)
    assert comparison == (Compare.value(key) == value)
    assert (put.key.encode("utf-8", "surrogateescape"), put.value.encode("utf-8", "surrogateescape")) == (key, value)


@given(text=st.binary() | st.text("valueputgk()=<>!'\"\\ \n#-0123$").map(str.encode))
def test_any_input_parses_or_reports_a_line_number(text):
    try:
        parse_transaction(text)
    except FormatError as error:
        message = str(error)
    else:
        return
    assert message.startswith("line ")
