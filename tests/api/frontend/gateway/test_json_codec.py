"""The JSON codec, with protobuf's `json_format` as the oracle."""

import base64
import json
import random
from contextlib import suppress

import pytest
from google.protobuf import json_format
from kvproto.etcd.rpc_pb2 import RangeResponse
from kvproto.status import Code

from kvstore.api import ApiError
from kvstore.api.frontend.gateway import json_codec
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.api.frontend.item_count import is_repeated
from kvstore.callers import UNMETERED, Reservation, Scheduler
from kvstore.state.resumable import finish
from tests.callers.every_call import served_methods
from tests.seeds import seeds

INTEGERS = (0, 1, -1, 2**31 - 1, 2**32 - 1, 2**53 + 1, 2**63 - 1, -(2**63), 2**64 - 1)
TEXTS = ("", "a", 'quote " backslash \\ slash /', "\0\x1f\x7f\n\t", "é\u2028😀", "%d %b")
ODD_VALUES = (
    *(
        None,
        True,
        False,
        [],
        {},
        [None],
        [[]],
        [{}],
        [1],
        ["a"],
        ["NOPUT", 1],
        0,
        7,
        -1,
        2**31,
        2**63,
        2**64,
        -(2**63) - 1,
    ),
    *(1.0, 1.5, 1e3, 1e30, float("nan"), float("inf"), "", "7", "-7", "+7", " 7", "7.0", "7.5", "1e3", "1e400", "0x7"),
    *(
        "true",
        "NaN",
        "YQ==",
        "YQ",
        "Y",
        "_-8",
        "/+8=",
        "YWJj\nZGVm\n",
        "YQ==YQ==",
        "Y*Q=",
        "é",
        "\ud800",
        "EQUAL",
        "equal",
    ),
)


@pytest.fixture(scope="module")
def methods():
    return [method for method in served_methods() if method.path in ROUTES.values()]


def generate(rng: random.Random, message, depth: int = 0):
    """Set a random subset of the fields of `message`, and return it."""
    density = rng.choice((0.3, 1))
    for field in message.DESCRIPTOR.fields:
        if rng.random() > density or (field.message_type and depth > 3):
            continue
        target = getattr(message, field.name)
        if field.message_type and is_repeated(field):
            for _ in range(rng.randrange(4)):
                item = generate(rng, target.add(), depth + 1)
                if rng.random() < 0.2:
                    target.append(item)
        elif field.message_type:
            target.SetInParent()
            generate(rng, target, depth + 1)
        elif is_repeated(field):
            target.extend(scalar(rng, field) for _ in range(rng.randrange(4)))
        else:
            setattr(message, field.name, scalar(rng, field))
    return message


def scalar(rng: random.Random, field):
    if field.enum_type:
        return rng.choice([*field.enum_type.values_by_number, 99])
    if field.type == field.TYPE_BYTES:
        return rng.randbytes(rng.choice((0, 1, 2, 3, 58, 5000)))
    if field.type == field.TYPE_STRING:
        return rng.choice(TEXTS)
    if field.type == field.TYPE_BOOL:
        return rng.random() < 0.5
    low, high = {
        field.CPPTYPE_INT32: (-(2**31), 2**31),
        field.CPPTYPE_UINT32: (0, 2**32),
        field.CPPTYPE_INT64: (-(2**63), 2**63),
        field.CPPTYPE_UINT64: (0, 2**64),
    }[field.cpp_type]
    return rng.choice([number for number in INTEGERS if low <= number < high])


def encode(response) -> bytes:
    return b"".join(finish(json_codec.encode_in_steps(response, Reservation(UNMETERED))))


@pytest.mark.parametrize("seed", seeds([1, 2], "fuzzers"))
def test_output_equals_that_of_json_format(methods, seed):
    rng = random.Random(seed)
    for method in methods * 4:
        response = generate(rng, method.response_class())
        fields = json_format.MessageToDict(response, preserving_proto_field_name=True)
        expected = json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()
        assert json_codec.encode_message(response) == encode(response) == expected


def charges_while_encoding(response) -> list[int]:
    """Return the memory that is charged before the first step, after each step, and at the end."""
    scheduler = Scheduler()
    account = scheduler.open(scheduler.pool("client"), "host")
    steps = json_codec.encode_in_steps(response, Reservation(account))
    return [scheduler.held_bytes, *(scheduler.held_bytes for _ in steps), scheduler.held_bytes]


def test_large_value_and_its_text_are_charged_once_wherever_the_task_pauses():
    charges = charges_while_encoding(RangeResponse(kvs=[{"value": bytes(300_000)}]))
    assert 700_000 < min(charges) <= max(charges) < 701_000


def test_text_that_exceeds_its_estimate_is_charged_in_full():
    response = RangeResponse(kvs=[{"key": b"a", "create_revision": 1, "mod_revision": 1, "version": 1}] * 10_000)
    memory_bytes = response.ByteSize() + len(encode(response))
    assert memory_bytes <= charges_while_encoding(response)[-1] < memory_bytes * 1.01


def test_range_in_parts_equals_the_whole_range():
    rng = random.Random(1)
    parts = [RangeResponse(), RangeResponse(), RangeResponse(header={"revision": 5}, count=300, more=True)]
    for number in range(300):
        generate(rng, parts[number % 2].kvs.add())
    encoded = [part.SerializeToString() for part in parts]
    whole = RangeResponse.FromString(b"".join(encoded))
    assert json.loads(encode(encoded)) == json_format.MessageToDict(whole, preserving_proto_field_name=True)


@pytest.mark.parametrize("seed", seeds([1, 2], "fuzzers"))
def test_output_of_json_format_is_read_back(methods, seed):
    rng = random.Random(seed)
    for method in methods * 4:
        request = generate(rng, method.request_class())
        options = ("preserving_proto_field_name", "use_integers_for_enums", "always_print_fields_with_no_presence")
        text = json_format.MessageToJson(request, **{option: rng.random() < 0.5 for option in options}).encode()
        assert json_codec.decode_request(text, method) == request
        assert finish(json_codec.decode_in_steps(text * 2, method, Reservation(UNMETERED))) == [request] * 2


def paths(descriptor, seen):
    """Yield the path to each field of each message type that `descriptor` contains and that is not in `seen`."""
    if descriptor not in seen:
        seen.add(descriptor)
        for field in descriptor.fields:
            yield [field]
            if field.message_type:
                yield from ([field, *rest] for rest in paths(field.message_type, seen))


def nest(parents, fields: dict) -> dict:
    for parent in reversed(parents):
        fields = {parent.name: [fields] if is_repeated(parent) else fields}
    return fields


def for_any_json_format(field, value):
    """Respell the integers that only newer versions of `json_format` read, so that every version is the same oracle."""
    is_integer = field.cpp_type in (
        field.CPPTYPE_INT32,
        field.CPPTYPE_UINT32,
        field.CPPTYPE_INT64,
        field.CPPTYPE_UINT64,
    )
    return str(int(float(value))) if is_integer and value in ("7.0", "1e3") else value


def is_misread_by_json_format(field, value) -> bool:
    """Return whether `json_format` mishandles an invalid value, mostly by dropping it or a part of it."""
    if is_repeated(field) and isinstance(value, list):
        return any(isinstance(item, list) or is_misread_by_json_format(field, item) for item in value)
    if field.message_type:
        return value is not None and not isinstance(value, dict)
    if field.enum_type and isinstance(value, str):
        # The lookup of a lone surrogate in `values_by_name` itself corrupts the interpreter's error state.
        return value not in list(field.enum_type.values_by_name) and not value.removeprefix("-").isdigit()
    if field.enum_type:
        return isinstance(value, bool | float)
    return field.type == field.TYPE_BYTES and value in ("YQ==YQ==", "Y*Q=", "é", " 7", "7.0", "7.5")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")
def test_any_value_in_any_field_is_read_or_rejected_as_by_json_format(methods):
    seen = set()
    for method in methods:
        for *parents, field in paths(method.request_class.DESCRIPTOR, seen):
            for value in ODD_VALUES:
                fields = nest(parents, {field.name: value, "unknown": value})
                plain_fields = nest(parents, {field.name: for_any_json_format(field, value), "unknown": value})
                expected = Code.INVALID_ARGUMENT
                if not is_misread_by_json_format(field, value):
                    with suppress(json_format.ParseError):
                        expected = json_format.ParseDict(
                            plain_fields, method.request_class(), ignore_unknown_fields=True
                        )
                try:
                    actual = json_codec.decode_request(json.dumps(fields).encode(), method)
                except ApiError as error:
                    actual = error.code
                assert actual == expected, fields


@pytest.mark.parametrize(
    "fields",
    [
        {"compare": [{"version": 0, "value": ""}]},
        {"success": [{"request_put": {}, "requestRange": {}}]},
        {"success": [{"request_put": {"lease": -(2**63) - 1}}]},
    ],
)
def test_transaction_that_json_format_rejects_is_rejected(methods, fields):
    (method,) = (method for method in methods if method.name == "Txn")
    with pytest.raises(json_format.ParseError):
        json_format.ParseDict(fields, method.request_class())
    with pytest.raises(ApiError):
        json_codec.decode_request(json.dumps(fields).encode(), method)


def test_every_spelling_of_base64_gives_the_same_bytes(methods):
    (method,) = (method for method in methods if method.name == "Put")
    rng = random.Random(1)
    for size in range(130):
        data = rng.randbytes(size)
        for encoder in (base64.b64encode, base64.urlsafe_b64encode, base64.encodebytes):
            text = encoder(data).decode()
            for spelling in (text, text.replace("=", ""), text.replace("\n", "\r\n")):
                assert json_codec.decode_request(json.dumps({"key": spelling}).encode(), method).key == data
