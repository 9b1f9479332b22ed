"""Best-effort messaging and snapshot transfer between nodes, over gRPC. The main module is `transport`."""
