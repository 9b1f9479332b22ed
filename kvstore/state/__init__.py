"""The replicated state machine: etcd's data model, stored in SQLite.

The module `store` applies decided slots, commits them and deletes old rows. `reader` serves reads, and `database`
manages the SQLite file. `slots` keeps information about the applied slots themselves, such as the state hash.

A write passes from `store` to `apply`, which checks whether it is a retry (`retry_sessions`), authorizes it (`auth`)
and limits how much it may read and return (`limits`). `transactions` then executes the write on the versioned keys in
`mvcc`. Applying a command gives a `Result`.

A few terms are used throughout the package. *Row*, *row id* and *header* are defined in `mvcc.history_table`, *record*
in `mvcc.encoding`, and `Resumable` and *work unit* in `resumable`.
"""
