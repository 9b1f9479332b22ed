"""What `kv-client` prints: results, plans, undo commands and the explanations of errors."""
