"""Counts the items of an encoded request, so that `Dispatcher.parse` can refuse a request with too many items.

An *item* is a message in a list, such as one compare or operation of a transaction.

The count must be known before the request is parsed, because protobuf's parser cannot be paused, and turns an item of
two bytes into an object of 150 bytes. This module uses the parser only to *split* one level of a request into byte
strings, which is several times cheaper. Splitting works because a nested message is encoded like a `bytes` field. For
example, the compares of a transaction are its field 1. So a transaction with three compares splits into a message whose
field `f1` has three byte strings. The next level is split only if the count is still within the limit.
"""

from typing import Any, Final

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

_FIELD_NUMBER_MAX: Final = 63  # the highest field number that `_Splitter` extracts from a message
_SPLIT_ITEMS: Final = 64  # a split costs about as much as parsing this many items
_DEPTH_MAX: Final = 40  # more than the deepest valid transaction needs


def _make_splitter() -> Any:
    """Return a message class in which every field `fN`, with the number N, is a list of byte strings."""
    file = FileDescriptorProto(name="splitter.proto", syntax="proto3")
    fields = file.message_type.add(name="Splitter").field
    for number in range(1, _FIELD_NUMBER_MAX + 1):
        fields.add(
            name=f"f{number}",
            number=number,
            type=FieldDescriptorProto.TYPE_BYTES,
            label=FieldDescriptorProto.LABEL_REPEATED,
        )
    pool = DescriptorPool()
    pool.Add(file)
    return GetMessageClass(pool.FindMessageTypeByName("Splitter"))


_Splitter: Final = _make_splitter()


def is_repeated(field: Any) -> bool:
    """Return whether a protobuf field is repeated. Protobuf 5 has only `label`, and protobuf 7 only `is_repeated`."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)


def has_more_items(descriptor: Any, data: bytes, items_max: int) -> bool:
    """Return whether the encoded message `data` has more than about `items_max` items.

    An *item* is an element of a repeated field of messages, such as one operation of a transaction. The items at all
    levels of nesting are added up.

    Raises:
        DecodeError: If `data` is malformed.
    """
    if len(data) <= 2 * items_max:  # an item takes at least two bytes
        return False

    items = 0
    pending = [(descriptor, data, 1, 0)]  # (message type, concatenated messages, number of messages, depth)
    while pending:
        descriptor, data, parent_count, depth = pending.pop()
        parts = _Splitter.FromString(data)
        for field in descriptor.fields:
            if field.message_type is None:
                continue
            values = getattr(parts, f"f{field.number}")
            if not values:
                continue
            # Every value of a `repeated` field counts as an item. Any other field normally occurs at most once in each
            # parent message, and those occurrences do not count. But the wire format allows such a field to occur any
            # number of times. The parser may create a new object for each extra occurrence, so the extra occurrences
            # count as items.
            counted_with_parents = 0 if is_repeated(field) else parent_count
            items += _SPLIT_ITEMS + max(0, len(values) - counted_with_parents)
            if items > items_max or depth == _DEPTH_MAX:
                return True
            if any(child.message_type for child in field.message_type.fields):
                # Concatenated messages parse as a single message that has all their items.
                pending.append((field.message_type, b"".join(values), len(values), depth + 1))
    return False
