"""Load generation: with one minimal gRPC client for both stores (`workloads`), or with their Python libraries."""
