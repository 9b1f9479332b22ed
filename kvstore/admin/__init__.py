"""kv-admin: looks into data directories, makes new ones from backups, and repairs what can be repaired."""
