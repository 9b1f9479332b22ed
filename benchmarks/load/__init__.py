"""Load generation for kvstore and etcd, with one minimal gRPC client (`workloads`) or their Python libraries."""
