"""Puts, deletes and transactions: their validation and execution. Start with `txn`."""
