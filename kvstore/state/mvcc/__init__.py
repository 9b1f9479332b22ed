"""Keys and their history: etcd's multi-version (MVCC) data model. Start with `keyspace`."""
