"""An imitation of the next release: a copy of the server with a higher cluster version and one new operation, *append*.

It is made by the steps in `kvstore/state/operations/__init__.py`, except that it edits the generated descriptor instead
of running the protobuf compiler.
"""

import re
import shutil
from pathlib import Path

import kvproto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from kvproto.etcd import rpc_pb2 as rpc

import kvstore
from kvstore.system.versions import LATEST_CLUSTER_VERSION

NEXT_VERSION = LATEST_CLUSTER_VERSION + 1
_FIELD_NUMBER = 999
_OPERATION = f"""
from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.state.operations.base import Access, NewRow
from kvstore.state.operations.count import CountRules


class AppendRules(CountRules):
    def required_version(self, request):
        return {NEXT_VERSION}

    def access(self, request):
        return Access(request.key, b"", reads=False, writes=True)

    def plan(self, write_set, request):
        pair = write_set.keyspace.get(request.key)
        write_set.put(request.key, pair.value + request.value, pair.lease)
        return PutResponse()

    def new_rows(self, request):
        return [NewRow(request.key, len(request.value))]


RULES = AppendRules()
"""


def build(directory: Path) -> dict[str, str]:
    """Write the release into `directory`, and return the environment variables that make Python use it."""
    for package in (kvstore, kvproto):
        shutil.copytree(Path(package.__file__).parent, directory / package.__name__)
    _replace(directory / "kvstore/system/versions.py", r"(?<=\nLATEST_CLUSTER_VERSION: Final = )\d+", str(NEXT_VERSION))
    (directory / "kvstore/state/operations/append.py").write_text(_OPERATION)
    descriptor = FileDescriptorProto.FromString(rpc.DESCRIPTOR.serialized_pb)
    messages = {message.name: message for message in descriptor.message_type}
    for kind in ("Request", "Response"):
        messages[f"{kind}Op"].field.add(
            name=f"{kind.lower()}_append",
            number=_FIELD_NUMBER,
            label=FieldDescriptorProto.LABEL_OPTIONAL,
            type=FieldDescriptorProto.TYPE_MESSAGE,
            type_name=f".{descriptor.package}.Put{kind}",
            oneof_index=0,
        )
    _replace(
        directory / "kvproto/etcd/rpc_pb2.py",
        r"(?<=AddSerializedFile\().*(?=\)\n)",
        repr(descriptor.SerializeToString()),
    )
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


def append_request(key: bytes, value: bytes) -> rpc.TxnRequest:
    """Return a transaction with the new operation, which this release carries as an unknown field."""
    put = rpc.PutRequest(key=key, value=value).SerializeToString()
    tag = _FIELD_NUMBER << 3 | 2
    assert len(put) < 0x80, "its length must fit in one byte"
    return rpc.TxnRequest(success=[rpc.RequestOp.FromString(bytes([tag & 0x7F | 0x80, tag >> 7, len(put)]) + put)])


def _replace(path: Path, pattern: str, new: str) -> None:
    text, count = re.subn(pattern, lambda _: new, path.read_text())
    assert count == 1, f"{path} has {count} matches of {pattern}"
    path.write_text(text)
