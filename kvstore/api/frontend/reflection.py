"""gRPC server reflection, for tools such as grpcurl.

Our generated messages and services are in the protobuf package `kvproto.etcd`, but clients call them by etcd's names.
Reflection therefore uses a separate descriptor pool, with copies that are moved to etcd's packages. For example,
`kvproto.etcd.PutRequest` becomes `etcdserverpb.PutRequest`.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from grpc_reflection.v1alpha.reflection import SERVICE_NAME, aio  # type: ignore[attr-defined] # missing from the stubs
from kvproto import command_pb2
from kvproto.etcd import rpc_pb2
from kvproto.methods import ETCD_PACKAGES, OWN_PACKAGES

from kvstore.api import Method, Policy


def reflection_method(methods: Collection[Method]) -> Method:
    """Return a reflection method that describes `methods` and itself."""
    services = sorted({method.service for method in methods} | {SERVICE_NAME})
    servicer = aio.ReflectionServicer(services, _pool())  # type: ignore[attr-defined]
    return Method(
        f"/{SERVICE_NAME}/ServerReflectionInfo",
        request_class=reflection_pb2.ServerReflectionRequest,
        response_class=reflection_pb2.ServerReflectionResponse,
        stream_handler=servicer.ServerReflectionInfo,
        policy=Policy.PUBLIC,  # needs no authentication
    )


def _pool() -> DescriptorPool:
    """Return a pool with the standard services, kvstore's own files, and the renamed copies of etcd's files."""
    pool = DescriptorPool()
    for module in (health_pb2, reflection_pb2, rpc_pb2, command_pb2, *OWN_PACKAGES.values()):
        pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
    for package, module in ETCD_PACKAGES.items():
        pool.AddSerializedFile(_etcd_file(package, module.DESCRIPTOR).SerializeToString())
    return pool


def _etcd_file(package: str, original: FileDescriptor) -> FileDescriptorProto:
    """Return a copy of a generated file's descriptor, with its contents moved to etcd's `package`."""
    file = FileDescriptorProto.FromString(original.serialized_pb)
    file.name = _FILE_NAMES[original.name]
    file.package = package
    file.dependency[:] = [_FILE_NAMES[name] for name in file.dependency]
    _rename_types(file.message_type)
    for service in file.service:
        for method in service.method:
            method.input_type = _TYPE_NAMES[method.input_type]
            method.output_type = _TYPE_NAMES[method.output_type]
    return file


def _rename_types(messages: Iterable[DescriptorProto]) -> None:
    """Make the fields of `messages`, and of their nested messages, refer to types by etcd's names."""
    for message in messages:
        for field in message.field:
            if field.type_name:
                field.type_name = _TYPE_NAMES[field.type_name]
        _rename_types(message.nested_type)


def _type_names(package: str, types: Iterable[Descriptor | EnumDescriptor]) -> Iterator[tuple[str, str]]:
    """Yield (name in `kvproto.etcd`, name in etcd's `package`) for each type, including nested types."""
    for descriptor in types:
        local_name = descriptor.full_name.removeprefix(f"{descriptor.file.package}.")
        yield f".{descriptor.full_name}", f".{package}.{local_name}"
        if isinstance(descriptor, Descriptor):
            yield from _type_names(package, (*descriptor.nested_types, *descriptor.enum_types))


def _all_type_names() -> Iterator[tuple[str, str]]:
    for package, module in ETCD_PACKAGES.items():
        yield from _type_names(package, module.DESCRIPTOR.message_types_by_name.values())
        yield from _type_names(package, module.DESCRIPTOR.enum_types_by_name.values())


# These tables map the name of each generated file or type to the name of its copy.
_FILE_NAMES: Final = {
    module.DESCRIPTOR.name: f"{package}/{module.DESCRIPTOR.name.rpartition('/')[2]}"
    for package, module in ETCD_PACKAGES.items()
}
_TYPE_NAMES: Final = dict(_all_type_names())
