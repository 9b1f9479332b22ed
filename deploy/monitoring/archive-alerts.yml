# Load these rules only if you run `kv-admin archive --metrics-port`.
groups:
  - name: kvstore-archive
    rules:
      - alert: KvstoreArchiveLagging
        # An archiver lags; or it is down; or a job has fewer archivers than it had for ten minutes of the last day, as
        # when a pod is gone; or there is none at all. Counting them lets one pod replace another.
        expr: |
          abs(time() - kvstore_archive_restorable_timestamp_seconds) > 180
          or up{job=~"kv-archive.*"} == 0
          or on (job, namespace) (
            (
              count by (job, namespace) (kvstore_archive_restorable_timestamp_seconds)
              or 0 * count by (job, namespace) (count_over_time(kvstore_archive_restorable_timestamp_seconds[1d]))
            ) < max_over_time(
              min_over_time(count by (job, namespace) (kvstore_archive_restorable_timestamp_seconds)[10m:5m])[1d:5m]
            )
          )
          or on () absent_over_time(kvstore_archive_restorable_timestamp_seconds[1d])
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: An archiver is down, or its archive cannot restore the last three minutes.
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
