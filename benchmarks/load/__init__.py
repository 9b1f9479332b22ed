"""Load generation for kvstore and etcd, through either a minimal gRPC client or a Python client library."""
