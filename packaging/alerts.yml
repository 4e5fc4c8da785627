# Prometheus alert rules for kvraft. They expect the job name "etcd" and a label "cluster".
# A continuous backup has the job name "kvraft-backup".
#
# The label "finding" names the matching finding of `kvraft status`, which prints the next command.
# The annotation "runbook" is the procedure's path in the repository, or in /usr/share/doc/kvraft.
# Test a change with: promtool test rules alerts.test.yml
groups:
  - name: kvraft
    rules:
      - alert: KvraftNoQuorum
        expr: max by (cluster) (etcd_server_has_leader{job="etcd"} or 0 * up{job="etcd"}) == 0
        for: 1m
        labels: {severity: critical, finding: no-quorum}
        annotations:
          runbook: docs/guides/operations.md#failures
          summary: "No server of {{ $labels.cluster }} knows a leader."

      - alert: KvraftServerDown
        expr: up{job="etcd"} == 0
        for: 3m
        labels: {severity: warning, finding: member-down}
        annotations:
          runbook: docs/guides/operations.md#failures
          summary: "{{ $labels.instance }} is down."

      - alert: KvraftNoLeader
        expr: >-
          etcd_server_has_leader{job="etcd"} == 0
          and on (cluster) etcd_server_has_leader{job="etcd"} == 1
        for: 1m
        labels: {severity: warning, finding: cut-off}
        annotations:
          runbook: docs/guides/operations.md#failures
          summary: "{{ $labels.instance }} has no contact with the leader."

      # A server that is down counts as the voter or learner that it last was.
      - alert: KvraftNoFaultTolerance
        expr: >-
          count by (cluster) (
            etcd_server_has_leader{job="etcd"} == 1
            unless etcd_server_is_learner == 1 unless kvraft_stalled == 1
          )
          <= 1 + floor(0.5 * (
            count by (cluster) (
              up{job="etcd"} unless last_over_time(etcd_server_is_learner[1d]) == 1
            ) > 1
          ))
        for: 5m
        labels: {severity: warning, finding: no-fault-tolerance}
        annotations:
          runbook: docs/guides/operations.md#failures
          summary: "{{ $labels.cluster }} cannot tolerate another failure."

      - alert: KvraftFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total{job="etcd"}[15m]) > 3
        labels: {severity: warning}
        annotations:
          runbook: docs/guides/operations.md#slow-servers
          summary: "{{ $labels.instance }} has seen frequent elections. Check disks and links."

      - alert: KvraftStalled
        expr: kvraft_stalled == 1
        for: 1m
        labels: {severity: critical, finding: stalled}
        annotations:
          runbook: docs/guides/operations.md#stalled-servers
          summary: "{{ $labels.instance }} is stalled."

      # The percentile adds a disk that is slow only at times.
      - alert: KvraftSlowDisk
        expr: >-
          kvraft_recent_sync_seconds >= 0.1 or histogram_quantile(
            0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd"}[5m])
          ) > 0.5
        for: 10m
        labels: {severity: warning, finding: slow-disk}
        annotations:
          runbook: docs/guides/operations.md#slow-servers
          summary: "Syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}."

      - alert: KvraftSlowLink
        expr: >-
          kvraft_recent_round_trip_seconds
          >= ignoring (To) group_left () clamp_min(kvraft_heartbeat_interval_seconds, 0.15)
        for: 10m
        labels: {severity: warning, finding: slow-link}
        annotations:
          runbook: docs/guides/operations.md#slow-servers
          summary: "Round trips from {{ $labels.instance }} to member {{ $labels.To }} are slow."

      # Servers are scraped at different times, so the offset must exceed the scrape interval.
      - alert: KvraftLaggingMember
        expr: >-
          etcd_server_proposals_applied_total{job="etcd"} < on (cluster) group_left ()
          max by (cluster) (etcd_server_proposals_committed_total{job="etcd"} offset 2m)
        for: 3m
        labels: {severity: warning, finding: lagging}
        annotations:
          runbook: docs/guides/operations.md#slow-servers
          summary: "{{ $labels.instance }} is more than a minute behind."

      - alert: KvraftLowSpace
        expr: >-
          kvraft_disk_free_bytes > 0 and (
            kvraft_disk_free_bytes < 4 * kvraft_disk_reserve_bytes
            or 4 * kvraft_disk_free_bytes < etcd_mvcc_db_total_size_in_bytes
          )
        labels: {severity: warning, finding: disk-space}
        annotations:
          runbook: docs/guides/operations.md#low-disk-space
          summary: "The disk of {{ $labels.instance }} is nearly full."

      - alert: KvraftOutOfSpace
        expr: kvraft_disk_nearly_full == 1
        labels: {severity: critical, finding: disk-space}
        annotations:
          runbook: docs/guides/operations.md#low-disk-space
          summary: "{{ $labels.instance }} has reached its disk reserve or its quota."

      # The quota's metric includes the free pages, which do not count towards it.
      - alert: KvraftQuotaNearlyFull
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"} >= 0.8 * (
            etcd_server_quota_backend_bytes - etcd_mvcc_db_total_size_in_bytes
            + etcd_mvcc_db_total_size_in_use_in_bytes
          )
        for: 1m
        labels: {severity: warning, finding: quota}
        annotations:
          runbook: docs/guides/operations.md#quota
          summary: "The database of {{ $labels.instance }} is near its size limit."

      - alert: KvraftPrefixQuotaNearlyFull
        expr: max by (cluster, prefix) (kvraft_prefix_used_bytes / kvraft_prefix_quota_bytes) >= 0.8
        for: 1m
        labels: {severity: warning, finding: quota}
        annotations:
          runbook: docs/guides/overload.md#quotas
          summary: "The keys under {{ $labels.prefix }} are near their quota; see `kvraft quota list`."

      - alert: KvraftUncompactedHistory
        expr: >-
          etcd_debugging_mvcc_current_revision - etcd_debugging_mvcc_compact_revision
          >= 10 * clamp_min(etcd_debugging_mvcc_keys_total, 1)
          and etcd_debugging_mvcc_current_revision > 2 * etcd_debugging_mvcc_compact_revision
          and etcd_mvcc_db_total_size_in_use_in_bytes >= 64e6
          and kvraft_auto_compaction_enabled == 0
          and etcd_server_is_leader == 1
        for: 1h
        labels: {severity: warning, finding: uncompacted-history}
        annotations:
          runbook: docs/guides/space.md#finding-what-uses-the-space
          summary: "The history of {{ $labels.cluster }} is not being compacted."

      - alert: KvraftRootPasswordIgnored
        expr: kvraft_root_password_ignored == 1
        labels: {severity: critical, finding: authentication}
        annotations:
          runbook: docs/guides/security.md#users-and-roles
          summary: "{{ $labels.instance }} has a root password, but authentication is disabled."

      - alert: KvraftDamagedData
        expr: >-
          kvraft_recent_damage == 1 or kvraft_log_incomplete == 1
          or sum without (part) (kvraft_damaged_pieces) > 0
        labels: {severity: warning, finding: damage}
        annotations:
          runbook: docs/guides/operations.md#damaged-data
          summary: "{{ $labels.instance }} has found damaged data."

      - alert: KvraftLostData
        expr: kvraft_lost_records > 0
        labels: {severity: critical, finding: damage}
        annotations:
          runbook: docs/guides/operations.md#damaged-data
          summary: "No peer has supplied the damaged records of {{ $labels.instance }}."

      - alert: KvraftDiverged
        expr: >-
          max by (cluster, server_id) (etcd_debugging_server_alarms{alarm_type="CORRUPT"}) == 1
        labels: {severity: critical, finding: damage}
        annotations:
          runbook: docs/guides/operations.md#damaged-data
          summary: "Member {{ $labels.server_id }} has diverged, and writes are stopped."

      - alert: KvraftCertificateExpiring
        expr: kvraft_certificate_expiring == 1
        labels: {severity: warning, finding: certificate}
        annotations:
          runbook: docs/guides/security.md#renewing-and-revoking-certificates
          summary: "The {{ $labels.setting }} of {{ $labels.instance }} expires soon."

      - alert: KvraftClocksDiffer
        expr: >-
          max by (cluster) (kvraft_time_seconds - timestamp(kvraft_time_seconds))
          - min by (cluster) (kvraft_time_seconds - timestamp(kvraft_time_seconds))
          > min by (cluster) (kvraft_token_ttl_seconds) / 2
        for: 5m
        labels: {severity: warning, finding: clock}
        annotations:
          runbook: docs/guides/operations.md#finding-what-is-wrong
          summary: "The clocks of {{ $labels.cluster }} differ by over half a token's lifetime."

      - alert: KvraftLowMemory
        expr: kvraft_memory_pressure > 0
        for: 5m
        labels: {severity: warning, finding: low-memory}
        annotations:
          runbook: docs/guides/operations.md#finding-what-is-wrong
          summary: "{{ $labels.instance }} is near its memory limit."

      - alert: KvraftAuditLogBlocked
        expr: >-
          kvraft_audit_blocked == 1
          or increase(kvraft_audit_dropped_lines_total[10m]) > 0
          or increase(kvraft_audit_rejected_requests_total[10m]) > 0
        for: 1m
        labels: {severity: critical, finding: audit-log}
        annotations:
          runbook: docs/reference/audit-log.md#a-blocked-log
          summary: "{{ $labels.instance }} cannot write its audit log in time."

      # The ranges keep these two alerts pending while a failing backup restarts.
      - alert: KvraftBackupBehind
        expr: last_over_time(kvraft_backup_age_seconds[3m]) > 60
        for: 3m
        labels: {severity: critical}
        annotations:
          runbook: docs/guides/production.md#backup-alerts
          summary: "The backup of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old."

      - alert: KvraftBackupNotRestorable
        expr: last_over_time(kvraft_backup_restorable[3m]) == 0
        for: 30m
        labels: {severity: critical}
        annotations:
          runbook: docs/guides/production.md#backup-alerts
          summary: "The backup of {{ $labels.cluster }} has no base for its newest changes."

      - alert: KvraftBackupDown
        expr: >-
          (up{job="kvraft-backup"} unless kvraft_backup_age_seconds)
          or (max by (cluster) (max_over_time(up{job="kvraft-backup"}[1d])) unless on (cluster) up{job="kvraft-backup"})
        for: 3m
        labels: {severity: critical}
        annotations:
          runbook: docs/guides/production.md#backup-alerts
          summary: "The backup of {{ $labels.cluster }} is down, or cannot start."

      - alert: KvraftBackupBaseOld
        expr: kvraft_backup_base_age_seconds > 2 * kvraft_backup_base_interval_seconds
        for: 30m
        labels: {severity: warning}
        annotations:
          runbook: docs/guides/object-storage.md#alerts
          summary: "The newest base of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old."

      # The range keeps this alert firing after a restart of the backup.
      - alert: KvraftBackupLostData
        expr: last_over_time(kvraft_backup_loss_age_seconds[6h]) < 6 * 3600
        labels: {severity: warning}
        annotations:
          runbook: docs/guides/object-storage.md#alerts
          summary: "Files of the backup of {{ $labels.cluster }} were deleted or damaged."
