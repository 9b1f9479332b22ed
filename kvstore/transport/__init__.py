"""Best-effort messaging and snapshot transfer between nodes, over gRPC. Start at `transport`."""
