# Prometheus alert rules. They cover every job with "kvstore" in its name, and expect one cluster per job and namespace.
# Each `runbook` annotation points to the section of the documentation that says what to do.
groups:
  - name: kvstore-availability
    rules:
      - alert: KvstoreNodeDown
        expr: up{job=~".*kvstore.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          runbook: docs/operate/monitor.md#kvstorenodedown

      - alert: KvstoreNoLeader
        # Nodes that are down or deleted report no `etcd_server_is_leader`. The `up` term adds a zero for each node that
        # was a scrape target in the last hour, so that the alert also fires when no node is left.
        expr: |
          max by (job, namespace) (
            etcd_server_is_leader{job=~".*kvstore.*"} or 0 * max_over_time(up{job=~".*kvstore.*"}[1h])
          ) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} has no leader, so it accepts no writes."
          runbook: docs/operate/monitor.md#kvstorenoleader

      - alert: KvstoreNoFailureTolerance
        expr: |
          max by (job, namespace) (kvstore_cluster_failure_tolerance{job=~".*kvstore.*"}) < 1
          and max by (job, namespace) (kvstore_cluster_voters{job=~".*kvstore.*"}) > 2
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} stops if one more node fails."
          runbook: docs/operate/monitor.md#kvstorenofailuretolerance

      - alert: KvstoreNodeSteppedAside
        expr: kvstore_node_state{job=~".*kvstore.*", state="stepped_aside"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has stepped aside (taken itself out of service). Its /readyz gives the reason."
          runbook: docs/operate/monitor.md#kvstorenodesteppedaside

      - alert: KvstoreDiskStalled
        expr: kvstore_impaired{job=~".*kvstore.*", reason=~"stalled_log|stalled_state"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has stalled."
          runbook: docs/operate/monitor.md#kvstorediskstalled

      - alert: KvstoreNodeNotVoting
        expr: |
          kvstore_voting{job=~".*kvstore.*"} == 0
          and etcd_server_is_learner{job=~".*kvstore.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but does not vote."
          runbook: docs/operate/monitor.md#kvstorenodenotvoting

      - alert: KvstorePeerUnresponsive
        expr: max by (job, namespace, peer) (kvstore_peer_last_reply_age_seconds{job=~".*kvstore.*"}) > 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.peer }} of {{ $labels.job }} has not answered the leader for {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorepeerunresponsive

      - alert: KvstorePeerLinkDown
        # The `and` ignores links to a peer that is stopped or still starting. Such a peer does not report
        # `kvstore_peer_connected` itself.
        expr: |
          kvstore_peer_connected{job=~".*kvstore.*"} == 0
          and on (job, namespace, peer) label_replace(
            count by (job, namespace, member) (kvstore_peer_connected{job=~".*kvstore.*"}), "peer", "$1", "member", "(.*)"
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} cannot reach member {{ $labels.peer }}, although both run."
          runbook: docs/operate/monitor.md#kvstorepeerlinkdown

      - alert: KvstorePeerLagging
        expr: max by (job, namespace, peer) (kvstore_peer_lag_entries{job=~".*kvstore.*"}) > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.peer }} of {{ $labels.job }} is {{ $value }} log entries behind."
          runbook: docs/operate/monitor.md#kvstorepeerlagging

      - alert: KvstoreFrequentElections
        expr: max by (job, namespace) (increase(etcd_server_leader_changes_seen_total{job=~".*kvstore.*"}[15m])) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.job }} keeps changing its leader."
          runbook: docs/operate/monitor.md#kvstorefrequentelections

  - name: kvstore-storage
    rules:
      - alert: KvstoreNoSpace
        expr: max by (job, namespace) (kvstore_alarm_active{job=~".*kvstore.*", alarm="NOSPACE"}) == 1
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} rejects puts, because it has reached a quota, or too few nodes have free disk space."
          runbook: docs/operate/monitor.md#kvstorenospace

      - alert: KvstoreDiskSpaceLow
        expr: |
          kvstore_disk_free_bytes{job=~".*kvstore.*"}
          < 2 * kvstore_disk_free_min_bytes{job=~".*kvstore.*"}
          + etcd_mvcc_db_total_size_in_bytes{job=~".*kvstore.*"}
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          runbook: docs/operate/monitor.md#kvstorediskspacelow

      - alert: KvstoreDatabaseQuotaNear
        expr: |
          kvstore_required_size_bytes{job=~".*kvstore.*"}
          / etcd_server_quota_backend_bytes{job=~".*kvstore.*"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its database quota."
          runbook: docs/operate/monitor.md#kvstoredatabasequotanear

      - alert: KvstoreIndexQuotaNear
        expr: kvstore_index_size_bytes{job=~".*kvstore.*"} / kvstore_index_quota_bytes{job=~".*kvstore.*"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its key index quota."
          runbook: docs/operate/monitor.md#kvstoreindexquotanear

      - alert: KvstoreFolderQuotaNear
        expr: |
          max by (job, namespace, folder) (
            kvstore_folder_used_bytes{job=~".*kvstore.*"} / kvstore_folder_quota_bytes{job=~".*kvstore.*"} > 0.8
            or kvstore_folder_keys{job=~".*kvstore.*"} / kvstore_folder_quota_keys{job=~".*kvstore.*"} > 0.8
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Folder {{ $labels.folder }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota."
          runbook: docs/operate/monitor.md#kvstorefolderquotanear

      - alert: KvstoreCorruption
        # A "quarantined" node has stopped serving clients because its database is corrupt.
        expr: |
          max by (job, namespace) (
            kvstore_alarm_active{job=~".*kvstore.*", alarm="CORRUPT"}
            or kvstore_node_state{job=~".*kvstore.*", state="quarantined"}
            or increase(kvstore_corruption_alarms_total{job=~".*kvstore.*"}[30m])
          ) > 0
        labels: { severity: critical }
        annotations:
          summary: "A node of {{ $labels.job }} has found its database corrupt."
          runbook: docs/operate/monitor.md#kvstorecorruption

      - alert: KvstoreDiskSlow
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*kvstore.*"}[5m])) > 0.1
          or histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*kvstore.*"}[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1% of the disk writes on {{ $labels.instance }} take over {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorediskslow

  - name: kvstore-requests
    rules:
      - alert: KvstoreRequestsFailing
        expr: |
          sum by (job, namespace, instance) (rate(grpc_server_handled_total{job=~".*kvstore.*", grpc_type="unary",
            grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (job, namespace, instance) (rate(grpc_server_handled_total{job=~".*kvstore.*", grpc_type="unary"}[5m])) > 0.02
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail."
          runbook: docs/operate/monitor.md#kvstorerequestsfailing

      - alert: KvstoreRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, grpc_method, le) (
            rate(grpc_server_handling_seconds_bucket{job=~".*kvstore.*", grpc_method=~"Range|Put|DeleteRange|Txn"}[5m])
          )) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1% of the {{ $labels.grpc_method }} requests to {{ $labels.instance }} take over {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorerequestsslow

      - alert: KvstoreEventLoopLagging
        expr: histogram_quantile(0.99, rate(kvstore_event_loop_lag_seconds_bucket{job=~".*kvstore.*"}[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} stalls for {{ $value | humanizeDuration }} at a time."
          runbook: docs/operate/monitor.md#kvstoreeventlooplagging

  - name: kvstore-certificates
    rules:
      - alert: KvstoreCertificateExpiring
        expr: kvstore_tls_certificate_expiry_timestamp_seconds{job=~".*kvstore.*"} - time() < 21 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorecertificateexpiring

      - alert: KvstoreCertificateExpiring
        expr: kvstore_tls_certificate_expiry_timestamp_seconds{job=~".*kvstore.*"} - time() < 3 * 86400
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorecertificateexpiring

      - alert: KvstoreClientCertificateExpiring
        expr: kvstore_tls_expiring_clients{job=~".*kvstore.*"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificates of {{ $value }} users of {{ $labels.instance }} expire soon. The node's log lists the users."
          runbook: docs/operate/monitor.md#kvstoreclientcertificateexpiring

      - alert: KvstoreCertificateReloadFailed
        expr: kvstore_tls_reload_failed{job=~".*kvstore.*"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the TLS files of its {{ $labels.port }} port."
          runbook: docs/operate/monitor.md#kvstorecertificatereloadfailed

  - name: kvstore-backups
    rules:
      - alert: KvstoreBackupOverdue
        # A node has the first metric once `kv-admin backup` or the archiver has stored a backup. Until then, the
        # cluster's age counts. `last_over_time` remembers nodes that are down or were replaced. The limit of 26 hours
        # suits backups that are taken at least once a day.
        expr: |
          time() - (
            max by (job, namespace) (last_over_time(kvstore_last_backup_timestamp_seconds{job=~".*kvstore.*"}[7d]))
            or max by (job, namespace) (kvstore_cluster_created_timestamp_seconds{job=~".*kvstore.*"})
          ) > 26 * 3600
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "No backup of cluster {{ $labels.job }} has been stored for {{ $value | humanizeDuration }}."
          runbook: docs/operate/monitor.md#kvstorebackupoverdue
