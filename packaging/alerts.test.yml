# Tests of alerts.yml. Each check lists all alerts that fire, so no other may.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: servers fail one after the other; a learner and a sole voter do not count
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", cluster="prod", instance="a"}', values: 1x40}
      - {series: 'up{job="etcd", cluster="prod", instance="b"}', values: 1x19 0x20}
      - {series: 'up{job="etcd", cluster="prod", instance="c"}', values: 1x9 0x30}
      - {series: 'up{job="etcd", cluster="prod", instance="learner"}', values: 1x40}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="a"}', values: 1x19 0x20}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="b"}', values: 1x19 stale}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="c"}', values: 1x9 stale}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="learner"}', values: 1x19 0x20}
      - {series: 'etcd_server_is_learner{job="etcd", cluster="prod", instance="learner"}', values: 1x40}
      - {series: 'up{job="etcd", cluster="dev", instance="sole"}', values: 1x40}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="dev", instance="sole"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="KvraftServerDown", instance="c"}', value: 1}
          - {labels: '{alertname="KvraftNoFaultTolerance"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KvraftServerDown", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftServerDown", instance="c"}', value: 1}
          - {labels: '{alertname="KvraftNoQuorum"}', value: 1}

  - name: a member is cut off, stalls, lags, and causes elections
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etcd", cluster="prod", instance="b"}', values: 1x9 0x10}
      - {series: 'kvraft_stalled{job="etcd", cluster="prod", instance="c"}', values: 0x9 1x10}
      - {series: 'etcd_server_proposals_committed_total{job="etcd", cluster="prod", instance="a"}', values: 0+1000x20}
      - {series: 'etcd_server_proposals_applied_total{job="etcd", cluster="prod", instance="a"}', values: 0+1000x20}
      - {series: 'etcd_server_proposals_applied_total{job="etcd", cluster="prod", instance="b"}', values: -900+1000x9 8100x10}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", cluster="prod", instance="a"}', values: 1x9 2+1x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvraftNoLeader", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftStalled", instance="c"}', value: 1}
          - {labels: '{alertname="KvraftLaggingMember", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftFrequentElections", instance="a"}', value: 1}

  - name: disks and links become slow; the heartbeat of b allows for distance
    interval: 1m
    input_series:
      - {series: 'kvraft_recent_sync_seconds{job="etcd", cluster="prod", instance="a"}', values: 0.002x4 0.7 0.002x4 0.7x20}
      - {series: 'kvraft_recent_sync_seconds{job="etcd", cluster="prod", instance="b"}', values: 0.002x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", cluster="prod", instance="b", le="0.002"}', values: 0+100x10 1090+90x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", cluster="prod", instance="b", le="0.512"}', values: 0+100x10 1090+90x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", cluster="prod", instance="b", le="+Inf"}', values: 0+100x30}
      - {series: 'kvraft_recent_round_trip_seconds{job="etcd", cluster="prod", instance="a", To="2"}', values: 0.12x9 0.2x20}
      - {series: 'kvraft_heartbeat_interval_seconds{job="etcd", cluster="prod", instance="a"}', values: 0.1x30}
      - {series: 'kvraft_recent_round_trip_seconds{job="etcd", cluster="prod", instance="b", To="1"}', values: 0.2x30}
      - {series: 'kvraft_heartbeat_interval_seconds{job="etcd", cluster="prod", instance="b"}', values: 0.3x30}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KvraftSlowDisk", instance="a"}', value: 1}
          - {labels: '{alertname="KvraftSlowDisk", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftSlowLink", instance="a"}', value: 1}

  - name: disks and quotas fill; free pages do not count
    interval: 1m
    input_series:
      - {series: 'kvraft_disk_free_bytes{job="etcd", cluster="prod", instance="a"}', values: 500x4 300x5}
      - {series: 'kvraft_disk_reserve_bytes{job="etcd", cluster="prod", instance="a"}', values: 100x10}
      - {series: 'kvraft_disk_nearly_full{job="etcd", cluster="prod", instance="a"}', values: 0x4 1x5}
      - {series: 'kvraft_disk_free_bytes{job="etcd", cluster="prod", instance="b"}', values: 500x4 200x5}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", cluster="prod", instance="b"}', values: 900x10}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", cluster="prod", instance="b"}', values: 70x4 85x5}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", cluster="prod", instance="b"}', values: 930x4 915x5}
      - {series: 'kvraft_prefix_used_bytes{job="etcd", cluster="prod", instance="a", prefix="p/"}', values: 7x4 9x5}
      - {series: 'kvraft_prefix_quota_bytes{job="etcd", cluster="prod", instance="a", prefix="p/"}', values: 10x10}
      - {series: 'kvraft_prefix_used_bytes{job="etcd", cluster="auth", instance="c", prefix="(quota 1)"}', values: 7x4 9x5}
      - {series: 'kvraft_prefix_quota_bytes{job="etcd", cluster="auth", instance="c", prefix="(quota 1)"}', values: 10x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvraftLowSpace", instance="a"}', value: 1}
          - {labels: '{alertname="KvraftLowSpace", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftOutOfSpace", instance="a"}', value: 1}
          - {labels: '{alertname="KvraftQuotaNearlyFull", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftPrefixQuotaNearlyFull"}', value: 2}

  - name: history grows until a client compacts it
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="etcd", cluster="prod", instance="a"}', values: 1000+1000x70}
      - {series: 'etcd_debugging_mvcc_compact_revision{job="etcd", cluster="prod", instance="a"}', values: 0x64 60000x5}
      - {series: 'etcd_debugging_mvcc_keys_total{job="etcd", cluster="prod", instance="a"}', values: 10x70}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", cluster="prod", instance="a"}', values: 100000000x70}
      - {series: 'kvraft_auto_compaction_enabled{job="etcd", cluster="prod", instance="a"}', values: 0x70}
      - {series: 'etcd_server_is_leader{job="etcd", cluster="prod", instance="a"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 62m
        exp_samples:
          - {labels: '{alertname="KvraftUncompactedHistory", instance="a"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: []

  - name: a root password is set while authentication is disabled
    interval: 1m
    input_series:
      - {series: 'kvraft_root_password_ignored{job="etcd", cluster="prod", instance="a"}', values: 1}
      - {series: 'kvraft_root_password_ignored{job="etcd", cluster="prod", instance="b"}', values: 0}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples:
          - {labels: '{alertname="KvraftRootPasswordIgnored", instance="a"}', value: 1}

  - name: data is damaged, and a certificate expires
    interval: 1m
    input_series:
      - {series: 'kvraft_recent_damage{job="etcd", cluster="prod", instance="a"}', values: 0 1}
      - {series: 'kvraft_damaged_pieces{job="etcd", cluster="prod", instance="b", part="records"}', values: 0 2}
      - {series: 'kvraft_lost_records{job="etcd", cluster="prod", instance="b"}', values: 0 2}
      - {series: 'kvraft_log_incomplete{job="etcd", cluster="prod", instance="c"}', values: 0 1}
      - {series: 'etcd_debugging_server_alarms{job="etcd", cluster="prod", instance="a", alarm_type="CORRUPT"}', values: 0 1}
      - {series: 'kvraft_certificate_expiring{job="etcd", cluster="prod", instance="a"}', values: 0 1}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="KvraftDamagedData", instance="a"}', value: 1}
          - {labels: '{alertname="KvraftDamagedData", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftDamagedData", instance="c"}', value: 1}
          - {labels: '{alertname="KvraftLostData", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftDiverged"}', value: 1}
          - {labels: '{alertname="KvraftCertificateExpiring", instance="a"}', value: 1}

  - name: a clock jumps ahead
    interval: 1m
    input_series:
      - {series: 'kvraft_time_seconds{job="etcd", cluster="prod", instance="a"}', values: 0+60x20}
      - {series: 'kvraft_time_seconds{job="etcd", cluster="prod", instance="b"}', values: 0+60x9 1000+60x10}
      - {series: 'kvraft_token_ttl_seconds{job="etcd", cluster="prod", instance="a"}', values: 300x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="KvraftClocksDiffer"}', value: 1}

  - name: backups fall behind, stop, never start, or lack a base
    interval: 1m
    input_series:
      - {series: 'up{job="kvraft-backup", cluster="prod", instance="healthy"}', values: 1x40}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="prod", instance="healthy"}', values: 2x40}
      - {series: 'kvraft_backup_restorable{job="kvraft-backup", cluster="prod", instance="healthy"}', values: 0x5 1x34}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="prod", instance="behind"}', values: 2x25 70 stale 190 stale 310 stale}
      - {series: 'up{job="kvraft-backup", cluster="prod", instance="stopped"}', values: 1x9 0x30}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="prod", instance="stopped"}', values: 2x9 stale}
      - {series: 'up{job="kvraft-backup", cluster="prod", instance="starting"}', values: 1x40}
      - {series: 'kvraft_backup_restorable{job="kvraft-backup", cluster="prod", instance="baseless"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="KvraftBackupBehind", instance="behind"}', value: 1}
          - {labels: '{alertname="KvraftBackupDown", instance="stopped"}', value: 1}
          - {labels: '{alertname="KvraftBackupDown", instance="starting"}', value: 1}
          - {labels: '{alertname="KvraftBackupNotRestorable", instance="baseless"}', value: 1}

  - name: a base is overdue, or a file was lost recently
    interval: 1m
    input_series:
      - {series: 'kvraft_backup_base_age_seconds{instance="daily"}', values: 200000+60x40}
      - {series: 'kvraft_backup_base_interval_seconds{instance="daily"}', values: 86400x40}
      - {series: 'kvraft_backup_base_age_seconds{instance="weekly"}', values: 200000+60x40}
      - {series: 'kvraft_backup_base_interval_seconds{instance="weekly"}', values: 604800x40}
      - {series: 'kvraft_backup_loss_age_seconds{instance="restarted"}', values: 5 stale}
      - {series: 'kvraft_backup_loss_age_seconds{instance="yesterday"}', values: 86400+60x40}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="KvraftBackupBaseOld", instance="daily"}', value: 1}
          - {labels: '{alertname="KvraftBackupLostData", instance="restarted"}', value: 1}

  - name: the target of a backup disappears, or is replaced
    interval: 1m
    input_series:
      - {series: 'up{job="kvraft-backup", cluster="gone", instance="a"}', values: 1x5 stale}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="gone", instance="a"}', values: 2x5 stale}
      - {series: 'up{job="kvraft-backup", cluster="moved", instance="b"}', values: 1x5 stale}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="moved", instance="b"}', values: 2x5 stale}
      - {series: 'up{job="kvraft-backup", cluster="moved", instance="c"}', values: _x7 1x13}
      - {series: 'kvraft_backup_age_seconds{job="kvraft-backup", cluster="moved", instance="c"}', values: _x7 2x13}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvraftBackupDown", cluster="gone"}', value: 1}

  - name: lasting memory pressure fires, and a burst does not
    interval: 1m
    input_series:
      - {series: 'kvraft_memory_pressure{job="etcd", cluster="prod", instance="a"}', values: 1x10}
      - {series: 'kvraft_memory_pressure{job="etcd", cluster="prod", instance="b"}', values: 0x7 2x2}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvraftLowMemory", instance="a"}', value: 1}

  - name: a blocked audit log fires, as do new drops and rejections, but not old ones
    interval: 1m
    input_series:
      - {series: 'kvraft_audit_blocked{instance="a"}', values: 1x10}
      - {series: 'kvraft_audit_dropped_lines_total{instance="b"}', values: 0x5 3x4}
      - {series: 'kvraft_audit_rejected_requests_total{instance="c"}', values: 0x5 3x4}
      - {series: 'kvraft_audit_dropped_lines_total{instance="d"}', values: 3x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KvraftAuditLogBlocked", instance="a"}', value: 1}
          - {labels: '{alertname="KvraftAuditLogBlocked", instance="b"}', value: 1}
          - {labels: '{alertname="KvraftAuditLogBlocked", instance="c"}', value: 1}
