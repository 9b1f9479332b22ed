# Load these rules only if you run `kv-admin archive --metrics-port`.
groups:
  - name: kvstore-archive
    rules:
      - alert: KvstoreArchiveLagging
        expr: time() - kvstore_archive_restorable_timestamp_seconds > 60 or absent(kvstore_archive_restorable_timestamp_seconds)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The archiver is down, or the archive lacks more than a minute of writes.
          runbook: docs/guides/point-in-time.md#run-it-as-a-service
