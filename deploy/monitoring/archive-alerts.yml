# Load these rules only if you run `kv-admin archive --metrics-port`.
groups:
  - name: kvstore-archive
    rules:
      - alert: KvstoreArchiveLagging
        expr: abs(time() - kvstore_archive_restorable_timestamp_seconds) > 180 or absent(kvstore_archive_restorable_timestamp_seconds)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The archiver is down, or the archive cannot restore the last three minutes.
          runbook: docs/guides/point-in-time.md#alerts
      - alert: KvstoreArchiveDrillOverdue
        expr: avg_over_time(kvstore_archive_due{task="drill"}[1h]) > 0.9
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: The trial restore fails, or does not finish.
          runbook: docs/guides/point-in-time.md#alerts
      - alert: KvstoreArchiveTaskOverdue
        expr: avg_over_time(kvstore_archive_due{task!="drill"}[1h]) > 0.9
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The archiver's task {{ $labels.task }} fails, or does not finish."
          runbook: docs/guides/point-in-time.md#alerts
      - alert: KvstoreArchiveDamaged
        expr: kvstore_archive_problems > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Files of the archive are missing, damaged or from another cluster.
          runbook: docs/guides/point-in-time.md#alerts
      - alert: KvstoreArchiveWindowShrank
        expr: >-
          kvstore_archive_oldest_timestamp_seconds > (kvstore_archive_oldest_timestamp_seconds offset 2h > 0)
          and time() - kvstore_archive_oldest_timestamp_seconds < kvstore_archive_keep_seconds
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Moments that could be restored two hours ago are lost, although they should still be kept.
          runbook: docs/guides/point-in-time.md#alerts
