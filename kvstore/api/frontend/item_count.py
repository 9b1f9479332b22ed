"""Counts the items of an encoded request, to estimate its memory and to refuse it if it has too many items.

An *item* is a message in a list, such as one compare or operation of a transaction.

The count must be known before the request is parsed, because protobuf's parser cannot be paused, and turns an item of
two bytes into an object of 150 bytes. This module uses the parser only to *split* one level of a request into byte
strings, which is several times cheaper. Splitting works because a nested message is encoded like a `bytes` field. For
example, the compares of a transaction are its field 1. So a transaction with three compares splits into a message whose
field `f1` has three byte strings. The next level is split only if the count is still within the limit.
"""

from functools import cache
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


def count_items(descriptor: Any, data: bytes, items_max: int) -> tuple[int, int, int] | None:
    """Count the contents of the encoded message `data`, at all levels of nesting.

    Returns:
        The number of messages, the number of strings in lists, and an upper bound on the number of integers in lists.
        None if there are more than about `items_max` items, or if the messages are nested too deeply.

    Raises:
        DecodeError: If `data` is malformed.
    """
    items = 0
    messages, strings, numbers = 1, 0, 0
    pending = [(descriptor, data, 1, 0)]  # (message type, concatenated messages, number of messages, depth)
    while pending:
        descriptor, data, parent_count, depth = pending.pop()
        fields = _countable_fields(descriptor)
        for part, values in _Splitter.FromString(data).ListFields():
            if part.number not in fields:
                continue
            field, is_list = fields[part.number]
            if field.type in (field.TYPE_BYTES, field.TYPE_STRING):
                strings += len(values)
                continue
            if field.message_type is None:
                numbers += sum(map(len, values))  # the integers are packed into strings, and take at least a byte each
                continue
            # Every value of a `repeated` field counts as an item. Any other field normally occurs at most once in each
            # parent message, and those occurrences do not count. But the wire format allows such a field to occur any
            # number of times. The parser may create a new object for each extra occurrence, so the extra occurrences
            # count as items.
            counted_with_parents = 0 if is_list else parent_count
            items += _SPLIT_ITEMS + max(0, len(values) - counted_with_parents)
            if items > items_max or depth == _DEPTH_MAX:
                return None
            messages += len(values)
            if _countable_fields(field.message_type):
                # Concatenated messages parse as a single message that has all their items.
                pending.append((field.message_type, b"".join(values), len(values), depth + 1))
    return messages, strings, numbers


@cache
def _countable_fields(descriptor: Any) -> dict[int, tuple[Any, bool]]:
    """Return the fields of a message type that are messages or lists, by number, and whether each is a list."""
    fields = [field for field in descriptor.fields if field.message_type or is_repeated(field)]
    return {field.number: (field, is_repeated(field)) for field in fields}
