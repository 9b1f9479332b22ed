"""Codecs, which convert a client's values to and from the bytes that the store holds."""

import json
from collections.abc import Callable
from dataclasses import astuple, dataclass, fields, replace
from typing import Any, Final, Generic, NoReturn, cast

from kvclient.model.keys import to_bytes, to_printable
from kvclient.model.results import Event, KeyValue, RangeResult, TxnResult, V

__all__ = ["BYTES", "JSON", "TEXT", "Codec", "UndecodableValue"]

VALUE_BYTES_MAX: Final = 32 << 20  # the highest `--max-request-bytes` that a node can have


class UndecodableValue(ValueError):
    """The stored `value` of `key` is not in the format of the client's codec.

    A read of a single key raises this error immediately. A result with many entries, such as a range, a history or a
    watch, still includes the undecodable entry. The error is then raised only when you access that entry's `value`.

    The error's text names only the key, because the value may be a secret. The codec's error is in `__context__`.
    """

    def __init__(self, message: str, key: bytes = b"", value: bytes = b"") -> None:
        super().__init__(message)
        self.key = key
        self.value = value


class _UndecodableEntry(KeyValue[Any]):
    """Stands in for an entry whose value cannot be decoded, in a result with many entries.

    Reading `value` raises `UndecodableValue`. Comparing and printing use the raw entry instead.
    """

    _stored: KeyValue
    _message: str

    def __init__(self, stored: KeyValue, message: str) -> None:
        vars(self).update(_stored=stored, _message=message)
        for field in fields(stored):
            if field.name != "value":
                object.__setattr__(self, field.name, getattr(stored, field.name))  # the fields are frozen

    @property
    def value(self) -> NoReturn:
        raise UndecodableValue(self._message, self.key, self._stored.value)

    def _fields(self) -> tuple[object, ...]:
        return astuple(self._stored)

    def __repr__(self) -> str:
        return f"<undecodable {self._stored!r}>"

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._stored, self._message)


# This class has no `slots`, because `Codec[User](...)` would then raise TypeError on Python 3.11.
@dataclass(frozen=True)
class Codec(Generic[V]):
    """The format of values, for the `values` option of a client or namespace: `BYTES`, `TEXT`, `JSON` or your own.

        Codec(encode=lambda number: b"%d" % number, decode=int)

    Equal values should have equal encodings, because `Compare.value` compares the stored bytes. `compare_and_swap` is
    more tolerant: it also matches a value that another program has encoded differently, such as JSON with spaces.

    Never use pickle: whoever can write a key could then run code in every reader.
    """

    encode: Callable[[V], bytes | str]
    decode: Callable[[bytes], V]


def _encode_text(text: str) -> bytes:
    if not isinstance(text, str):
        raise TypeError(f"with values=TEXT, a value must be a str, not {type(text).__name__}")
    return text.encode()


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False, allow_nan=False, sort_keys=True, separators=(",", ":")).encode()


BYTES: Final[Codec[bytes]] = Codec(to_bytes, bytes)
"""The default: values are written as bytes or str, and read as bytes."""

TEXT: Final[Codec[str]] = Codec(_encode_text, bytes.decode)
"""Values are strings, stored as UTF-8."""

JSON: Final[Codec[Any]] = Codec(_encode_json, json.loads)
"""Values are anything that `json` can serialize, stored compactly and with sorted keys."""

_BY_NAME: Final[dict[str, Codec[Any]]] = {"bytes": BYTES, "text": TEXT, "json": JSON}


def check_codec(values: Codec[V] | str | None) -> Codec[V]:
    """Return the codec for the `values` option, or raise TypeError."""
    if isinstance(values, str):
        values = _BY_NAME.get(values, values)
    if not isinstance(values, Codec | None):
        raise TypeError(f"values must be kvclient.TEXT, kvclient.JSON or another Codec, not {values!r}")
    return values or cast("Codec[V]", BYTES)


def encode_value(codec: Codec[V], value: V | str) -> bytes:
    """Encode a value. The type of `value` includes str because the `BYTES` codec also accepts strings."""
    try:
        return to_bytes(codec.encode(cast("V", value)))
    except TypeError as error:
        if codec is not BYTES:
            raise
        raise TypeError(f"{error}; to store other types, create the client with values=kvclient.JSON") from None


def decode_value(codec: Codec[V], key: bytes, raw: bytes, lease: int = 0) -> V:
    """Decode the value of `key`, which is attached to `lease`, or raise `UndecodableValue`.

    There is an exception for the keys of locks and elections, `NAME/<lease id in hex>`. etcd's clients write such keys
    too, so their values need not be in the codec's format. If the codec rejects such a value, the value is returned as
    text and no error is raised. These keys cannot simply be left out of the results, because that would make counts,
    limits and watches wrong.
    """
    try:
        return codec.decode(raw)
    except Exception as error:
        _, _, last_segment = key.rpartition(b"/")
        is_lock_key = lease != 0 and last_segment == b"%x" % lease
        if is_lock_key:
            return cast("V", raw.decode(errors="backslashreplace"))
        # The value may be a secret, and the codec's error may quote it. So neither the text nor a traceback shows them.
        message = f"cannot decode the value of {to_printable(key)} ({type(error).__name__}); correct the stored value"
        raise UndecodableValue(message, key, raw) from None


def is_ordered_as_bytes(codec: Codec[Any]) -> bool:
    """Return whether values are known to sort like their encodings, which is how the server compares them."""
    return codec is BYTES or codec is TEXT


def has_one_encoding(codec: Codec[Any]) -> bool:
    """Return whether each value is known to have only one encoding, so that different bytes mean different values."""
    return codec is BYTES or codec is TEXT


def holds_value(codec: Codec[V], kv: KeyValue, value: V | str) -> bool:
    """Return whether `kv` holds `value`, even if it was encoded differently, such as JSON with other spacing."""
    try:
        stored = decode_value(codec, kv.key, kv.value)
        return encode_value(codec, stored) == encode_value(codec, value)
    except ValueError:
        return False


def decode_kv(codec: Codec[V], kv: KeyValue) -> KeyValue[V]:
    """Decode the value in `kv`, or raise `UndecodableValue`."""
    if codec is not BYTES:
        kv = _replace(kv, value=decode_value(codec, kv.key, kv.value, kv.lease))
    return cast("KeyValue[V]", kv)


def decode_entry(codec: Codec[V], kv: KeyValue) -> KeyValue[V]:
    """Decode an entry of a result that has many entries, without raising.

    A bad value raises only when the entry's `value` is accessed, so the other entries stay usable.
    """
    try:
        return decode_kv(codec, kv)
    except UndecodableValue as error:
        return _UndecodableEntry(kv, str(error))


def decode_range(codec: Codec[V], result: RangeResult, *, keys_only: bool = False) -> RangeResult[V]:
    """Decode the values in `result`. The result of a `keys_only` read has no values, and is returned unchanged."""
    if codec is not BYTES and not keys_only:
        result = _replace(result, kvs=tuple(decode_entry(codec, kv) for kv in result))
    return cast("RangeResult[V]", result)


def decode_event(codec: Codec[V], event: Event) -> Event[V]:
    """Decode the new and the previous value in `event`."""
    if codec is not BYTES:
        kv = None if event.kv is None else decode_entry(codec, event.kv)
        prev_kv = None if event.prev_kv is None else decode_entry(codec, event.prev_kv)
        event = _replace(event, kv=kv, prev_kv=prev_kv)
    return cast("Event[V]", event)


def decode_txn(codec: Codec[V], txn: TxnResult) -> TxnResult[V]:
    """Decode the values that a transaction has read."""
    if codec is not BYTES:
        results = (decode_range(codec, result) if isinstance(result, RangeResult) else result for result in txn.results)
        txn = _replace(txn, results=tuple(results))
    return cast("TxnResult[V]", txn)


# An untyped alias of `dataclasses.replace`. The calls above replace bytes with decoded values of another type, and type
# checkers would reject such calls of `replace` itself.
_replace: Callable[..., Any] = replace
