"""What `kv-client` prints: results, plans and undo commands."""
