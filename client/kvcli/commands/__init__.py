"""The commands of `kv-client`. `kvcli.program` says which module has which command."""
