"""gRPC server reflection describes the services under etcd's names."""

from google.protobuf.descriptor_pb2 import FileDescriptorProto, MethodDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from kvproto.status import Code

from tests.api.frontend.helpers import Server, serve

STANDARD_GRPC_SERVICES = ["grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"]


async def reflect(server: Server, **fields) -> reflection_pb2.ServerReflectionResponse:
    stub = reflection_pb2_grpc.ServerReflectionStub(server.channel)
    call = stub.ServerReflectionInfo(iter([reflection_pb2.ServerReflectionRequest(**fields)]))
    return await call.read()


async def fetch_pool(server: Server, symbol: str) -> DescriptorPool:
    """Fetch the descriptors that define `symbol`."""
    response = await reflect(server, file_containing_symbol=symbol)
    pool = DescriptorPool()
    for data in reversed(response.file_descriptor_response.file_descriptor_proto):  # dependencies are listed last
        pool.Add(FileDescriptorProto.FromString(data))
    return pool


async def test_all_services_are_described():
    async with serve() as server:
        response = await reflect(server, list_services="")
        services = sorted({method.service for method in server.methods.values()} | set(STANDARD_GRPC_SERVICES))
        assert [service.name for service in response.list_services_response.service] == services
        for name in services:
            assert (await fetch_pool(server, name)).FindServiceByName(name).methods


async def test_exactly_the_served_methods_are_declared_and_say_whether_they_stream():
    async with serve() as server:
        declared = {}
        for service in {method.service for method in server.methods.values()} - set(STANDARD_GRPC_SERVICES):
            for method in (await fetch_pool(server, service)).FindServiceByName(service).methods:
                method.CopyToProto(declaration := MethodDescriptorProto())
                declared[f"/{service}/{method.name}"] = declaration.server_streaming
        assert declared == {path: method.stream_handler is not None for path, method in server.methods.items()}


async def test_put_and_get_using_only_reflection():
    async with serve() as server:
        kv = (await fetch_pool(server, "etcdserverpb.KV")).FindServiceByName("etcdserverpb.KV")
        assert [(m.name, m.input_type.full_name, m.output_type.full_name) for m in kv.methods] == [
            ("Range", "etcdserverpb.RangeRequest", "etcdserverpb.RangeResponse"),
            ("Put", "etcdserverpb.PutRequest", "etcdserverpb.PutResponse"),
            ("DeleteRange", "etcdserverpb.DeleteRangeRequest", "etcdserverpb.DeleteRangeResponse"),
            ("Txn", "etcdserverpb.TxnRequest", "etcdserverpb.TxnResponse"),
            ("RangeStream", "etcdserverpb.RangeRequest", "etcdserverpb.RangeStreamResponse"),
            ("Compact", "etcdserverpb.CompactionRequest", "etcdserverpb.CompactionResponse"),
        ]

        async def call(name: str, **fields):
            method = kv.methods_by_name[name]
            request = GetMessageClass(method.input_type)(**fields)
            data = await server.call_raw(f"/{kv.full_name}/{name}", request.SerializeToString())
            return GetMessageClass(method.output_type).FromString(data)

        assert (await call("Put", key=b"a", value=b"1")).header.revision == 2
        assert (await call("Range", key=b"a")).kvs[0].value == b"1"


async def test_unknown_symbol_is_not_found():
    async with serve() as server:
        response = await reflect(server, file_containing_symbol="etcdserverpb.Nothing")
        assert response.error_response.error_code == Code.NOT_FOUND
