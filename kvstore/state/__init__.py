"""The replicated state machine: etcd's data model, stored in SQLite.

`store` applies decided slots, commits them and deletes old rows, `reader` serves reads, and `database` has the file.
A write passes from `store` to `apply`, which deduplicates it (`retry_sessions`), authorizes it (`auth`) and limits how
much it may read and return (`limits`). `transactions` then executes it on the versioned keys in `mvcc`. Applying a
command gives a `Result`. `slots` has what the state remembers about the slots themselves.

Terms used throughout are defined once: *row*, *row id* and *header* in `mvcc.history_table`, *record* in
`mvcc.encoding`, and `Resumable` and *work unit* in `resumable`.
"""
