"""The SQLite file `state.db`: its tables, checksums, format migration and integrity check."""
