"""The commands of `kv-client`. `kvclient.cli.program` says which module has which command."""
