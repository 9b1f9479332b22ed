"""The SQLite file `state.db`: its tables, checksums and integrity check."""
