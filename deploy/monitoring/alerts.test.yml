# Each alert of alerts.yml fires when it should (exp_alerts) and not before. Run: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: EagleDown
    interval: 1m
    input_series:
      - series: 'up{job="eagledb",instance="a:9121"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleDown
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleDown
        exp_alerts:
          - exp_labels: {severity: "critical", job: "eagledb", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 does not answer"
              action: "systemctl status eagledb; journalctl -u eagledb. A node that cannot start names the directive and the remedy."
  - name: EagleLoadingLong
    interval: 1m
    input_series:
      - series: 'eagle_state{state="loading",instance="a:9121"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 14m
        alertname: EagleLoadingLong
        exp_alerts: []
      - eval_time: 16m
        alertname: EagleLoadingLong
        exp_alerts:
          - exp_labels: {severity: "warning", state: "loading", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has been loading its pools for 15 minutes"
              action: "Compare eagle_loaded_bytes with eagle_loading_bytes. A start over a checkpoint is fast: is checkpoint-bytes 0, or was the checkpoint damaged (log)?"
  - name: EagleDrainingLong
    interval: 1m
    input_series:
      - series: 'eagle_state{state="draining",instance="a:9121"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleDrainingLong
        exp_alerts: []
      - eval_time: 6m
        alertname: EagleDrainingLong
        exp_alerts:
          - exp_labels: {severity: "warning", state: "draining", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 was asked to end 5 minutes ago and has not"
              action: "A client does not read its replies; shutdown-timeout bounds how long it is waited for."
  - name: EagleNotServing
    interval: 1m
    input_series:
      - series: 'eagle_state{state="not_serving",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: EagleNotServing
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleNotServing
        exp_alerts:
          - exp_labels: {severity: "critical", state: "not_serving", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 runs and does not serve its keys"
              action: "GET /ready says why: the cluster is down, a shard is stuck, or a replica has no link."
  - name: EagleCoreSilent
    interval: 1m
    input_series:
      - series: 'eagle_core_figures_age_seconds{core="0",instance="a:9121"}'
        values: '0x40'
      - series: 'eagle_core_figures_age_seconds{core="1",instance="a:9121"}'
        values: '0 0 20+60x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleCoreSilent
        exp_alerts: []
      - eval_time: 3m
        alertname: EagleCoreSilent
        exp_alerts:
          - exp_labels: {severity: "critical", core: "1", instance: "a:9121"}
            exp_annotations:
              summary: "Shard 1 of a:9121 has not responded for 1m 20s"
              action: "Its thread is stuck. After a minute /live fails and the watchdog restarts the node. Keep the core dump."
  - name: EagleRestarted
    interval: 1m
    input_series:
      - series: 'redis_start_time_seconds{instance="a:9121"}'
        values: '100 100 200 200 300 300x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleRestarted
        exp_alerts: []
      - eval_time: 5m
        alertname: EagleRestarted
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 was started more than once within 15 minutes"
              action: "journalctl -u eagledb says why it ended."
  - name: EaglePoolFailed
    interval: 1m
    input_series:
      - series: 'eagle_pool_failed{shard="0",instance="a:9121"}'
        values: '0x40'
      - series: 'eagle_pool_failed{shard="1",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EaglePoolFailed
        exp_alerts: []
      - eval_time: 2m
        alertname: EaglePoolFailed
        exp_alerts:
          - exp_labels: {severity: "critical", shard: "1", instance: "a:9121"}
            exp_annotations:
              summary: "A write or sync of shard 1 of a:9121 failed: it takes no writes"
              action: "Look at the disk (dmesg), then restart the node: only that clears it."
  - name: EaglePoolLacksSpace
    interval: 1m
    input_series:
      - series: 'eagle_pool_lacks_space{shard="1",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: EaglePoolLacksSpace
        exp_alerts: []
      - eval_time: 3m
        alertname: EaglePoolLacksSpace
        exp_alerts:
          - exp_labels: {severity: "critical", shard: "1", instance: "a:9121"}
            exp_annotations:
              summary: "The pool of shard 1 of a:9121 cannot grow: what does not fit is refused"
              action: "Make room in the file system, or raise pool-size-max; it is tried again every second."
  - name: EagleRefusesWrites
    interval: 1m
    input_series:
      - series: 'eagle_state{state="refusing_writes",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleRefusesWrites
        exp_alerts: []
      - eval_time: 5m
        alertname: EagleRefusesWrites
        exp_alerts:
          - exp_labels: {severity: "critical", state: "refusing_writes", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 refuses writes"
              action: "GET /ready says why: a failed or hung disk, no space or memory, too few replicas, a busy script or a pause."
  - name: EagleDamageFound
    interval: 1m
    input_series:
      - series: 'eagle_scrub_damaged_total{shard="1",instance="a:9121"}'
        values: '0x4 1x90'
      # Found before anybody asked.
      - series: 'eagle_scrub_damaged_total{shard="0",instance="b:9121"}'
        values: '_x4 1x90'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleDamageFound
        exp_alerts: []
      - eval_time: 10m
        alertname: EagleDamageFound
        exp_alerts:
          - exp_labels: {severity: "critical", shard: "1", instance: "a:9121"}
            exp_annotations:
              summary: "Records of shard 1 of a:9121 are damaged in memory or on the medium"
              action: "The log has their places. Save what can be read, check the memory (EDAC, mcelog) and the disk, then eagle-node check."
          - exp_labels: {severity: "critical", shard: "0", instance: "b:9121"}
            exp_annotations:
              summary: "Records of shard 0 of b:9121 are damaged in memory or on the medium"
              action: "The log has their places. Save what can be read, check the memory (EDAC, mcelog) and the disk, then eagle-node check."
  - name: EagleStartedOverDamage
    interval: 1m
    input_series:
      - series: 'eagle_recovery_damaged_places{shard="0",instance="a:9121"}'
        values: '0x20'
      - series: 'eagle_recovery_lost_keys{shard="0",instance="a:9121"}'
        values: '0 0 3x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleStartedOverDamage
        exp_alerts: []
      - eval_time: 2m
        alertname: EagleStartedOverDamage
        exp_alerts:
          - exp_labels: {severity: "warning", shard: "0", instance: "a:9121"}
            exp_annotations:
              summary: "Shard 0 of a:9121 was started over damage (accept-damage)"
              action: "Older values may be back and keys gone; what lay there is in shard-NN.quarantine-SECONDS."
  - name: EagleSnapshotFailed
    interval: 1m
    input_series:
      - series: 'redis_rdb_last_bgsave_status{instance="a:9121"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleSnapshotFailed
        exp_alerts: []
      - eval_time: 2m
        alertname: EagleSnapshotFailed
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "The last snapshot of a:9121 failed"
              action: "The log says why. The snapshot before it is still there. Free space in snapshot-dir, then send BGSAVE."
  - name: EagleSnapshotOverdue
    interval: 1m
    input_series:
      - series: 'eagle_snapshot_timestamp_seconds{instance="a:9121"}'
        values: '0x90'
      - series: 'eagle_snapshot_period_seconds{instance="a:9121"}'
        values: '600x90'
      - series: 'redis_uptime_in_seconds{instance="a:9121"}'
        values: '0+60x90'
      - series: 'eagle_snapshot_timestamp_seconds{instance="unscheduled:9121"}'
        values: '0x90'
      - series: 'eagle_snapshot_period_seconds{instance="unscheduled:9121"}'
        values: '0x90'
      - series: 'redis_uptime_in_seconds{instance="unscheduled:9121"}'
        values: '0+60x90'
      - series: 'eagle_snapshot_timestamp_seconds{instance="current:9121"}'
        values: '0+60x90'
      - series: 'eagle_snapshot_period_seconds{instance="current:9121"}'
        values: '600x90'
      - series: 'redis_uptime_in_seconds{instance="current:9121"}'
        values: '0+60x90'
    alert_rule_test:
      - eval_time: 50m
        alertname: EagleSnapshotOverdue
        exp_alerts: []
      - eval_time: 52m
        alertname: EagleSnapshotOverdue
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "The newest snapshot of a:9121 is older than twice its schedule"
              action: "The status page has its age, and the reason for a failure. Send BGSAVE, and read the log."
  - name: EagleBackupFailing
    interval: 1m
    input_series:
      - series: 'eagle_backup_state{state="failing",instance="a:9121"}'
        values: '0 0 1x20'
      - series: 'eagle_backup_state{state="ok",instance="b:9121"}'
        values: '1x22'
    alert_rule_test:
      - eval_time: 6m
        alertname: EagleBackupFailing
        exp_alerts: []
      - eval_time: 7m
        alertname: EagleBackupFailing
        exp_alerts:
          - exp_labels: {severity: "warning", state: "failing", instance: "a:9121"}
            exp_annotations:
              summary: "The backup of a:9121 is failing"
              action: "The status page has the error. failing: check the store and the credentials. foreign: choose a new backup-url."
  - name: EagleBackupOverdue
    interval: 1m
    input_series:
      - series: 'eagle_backup_until_timestamp_seconds{instance="a:9121"}'
        values: '0+60x10 600x50'
      - series: 'eagle_backup_period_seconds{instance="a:9121"}'
        values: '60x60'
      - series: 'eagle_backup_state{state="ok",instance="a:9121"}'
        values: '1x60'
      - series: 'eagle_backup_until_timestamp_seconds{instance="current:9121"}'
        values: '0+60x60'
      - series: 'eagle_backup_period_seconds{instance="current:9121"}'
        values: '60x60'
      - series: 'eagle_backup_state{state="ok",instance="current:9121"}'
        values: '1x60'
      - series: 'eagle_backup_until_timestamp_seconds{instance="replica:9121"}'
        values: '0x60'
      - series: 'eagle_backup_period_seconds{instance="replica:9121"}'
        values: '60x60'
      - series: 'eagle_backup_state{state="standby",instance="replica:9121"}'
        values: '1x60'
      - series: 'eagle_backup_until_timestamp_seconds{instance="none:9121"}'
        values: '0x60'
      - series: 'eagle_backup_period_seconds{instance="none:9121"}'
        values: '60x60'
      - series: 'eagle_backup_state{state="off",instance="none:9121"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 41m
        alertname: EagleBackupOverdue
        exp_alerts: []
      - eval_time: 43m
        alertname: EagleBackupOverdue
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "a:9121"}
            exp_annotations:
              summary: "The backup of a:9121 is more than 30 minutes behind its schedule"
              action: "Newer writes would be lost with the host. The status page has the state, and the bytes that wait for their upload."
  - name: EagleDiskLow
    interval: 1m
    input_series:
      - series: 'eagle_disk_free_bytes{path="/data",instance="a:9121"}'
        values: '50 11 9x20'
      - series: 'eagle_disk_size_bytes{path="/data",instance="a:9121"}'
        values: '100x22'
    alert_rule_test:
      - eval_time: 6m
        alertname: EagleDiskLow
        exp_alerts: []
      - eval_time: 7m
        alertname: EagleDiskLow
        exp_alerts:
          - exp_labels: {severity: "warning", path: "/data", instance: "a:9121"}
            exp_annotations:
              summary: "Less than a tenth of the disk of /data on a:9121 is free"
              action: "Free space or enlarge the volume. On a full disk, snapshots fail first, and then writes."
  - name: EagleCommitsSlow
    interval: 1m
    input_series:
      - series: 'eagle_commit_duration_seconds_bucket{le="0.001",shard="0",instance="a:9121"}'
        values: '0+50x40'
      - series: 'eagle_commit_duration_seconds_bucket{le="0.2",shard="0",instance="a:9121"}'
        values: '0+100x40'
      - series: 'eagle_commit_duration_seconds_bucket{le="+Inf",shard="0",instance="a:9121"}'
        values: '0+100x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleCommitsSlow
        exp_alerts: []
      - eval_time: 20m
        alertname: EagleCommitsSlow
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "One of 100 commits of a:9121 takes 196ms"
              action: "The disk is slow or shared: iostat -x; see sync and CLIENT DURABILITY."
  - name: EagleSyncsDelayed
    interval: 1m
    input_series:
      - series: 'eagle_syncs_delayed_total{shard="0",instance="a:9121"}'
        values: '0+30x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleSyncsDelayed
        exp_alerts: []
      - eval_time: 20m
        alertname: EagleSyncsDelayed
        exp_alerts:
          - exp_labels: {severity: "warning", shard: "0", instance: "a:9121"}
            exp_annotations:
              summary: "Syncs of shard 0 of a:9121 are due before the last one is done"
              action: "More than the last second could be lost with the power: the disk cannot follow."
  - name: EagleMemoryHigh
    interval: 1m
    input_series:
      - series: 'redis_memory_used_bytes{instance="a:9121"}'
        values: '95x40'
      - series: 'redis_memory_max_bytes{instance="a:9121"}'
        values: '100x40'
      - series: 'redis_memory_used_bytes{instance="unbounded:9121"}'
        values: '95x40'
      - series: 'redis_memory_max_bytes{instance="unbounded:9121"}'
        values: '0x40'
      # A cache is full all the time.
      - series: 'redis_memory_used_bytes{instance="cache:9121"}'
        values: '95x40'
      - series: 'redis_memory_max_bytes{instance="cache:9121"}'
        values: '100x40'
      - series: 'redis_instance_info{instance="a:9121",maxmemory_policy="noeviction"}'
        values: '1x40'
      - series: 'redis_instance_info{instance="unbounded:9121",maxmemory_policy="noeviction"}'
        values: '1x40'
      - series: 'redis_instance_info{instance="cache:9121",maxmemory_policy="allkeys-lru"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleMemoryHigh
        exp_alerts: []
      - eval_time: 6m
        alertname: EagleMemoryHigh
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 uses 95% of maxmemory"
              action: "Beyond it writes are refused: raise it, delete keys, or set a maxmemory-policy that evicts."
  - name: EagleLogNearlyFull
    interval: 1m
    input_series:
      - series: 'eagle_log_data_bytes{shard="0",instance="a:9121"}'
        values: '90x40'
      - series: 'eagle_log_max_bytes{shard="0",instance="a:9121"}'
        values: '100x40'
      # One shard has all data, and may also use the space of the other.
      - series: 'eagle_log_data_bytes{shard="0",instance="b:9121"}'
        values: '80x40'
      - series: 'eagle_log_max_bytes{shard="0",instance="b:9121"}'
        values: '90x40'
      - series: 'eagle_log_data_bytes{shard="1",instance="b:9121"}'
        values: '0x40'
      - series: 'eagle_log_max_bytes{shard="1",instance="b:9121"}'
        values: '10x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleLogNearlyFull
        exp_alerts: []
      - eval_time: 6m
        alertname: EagleLogNearlyFull
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "Live records take 90% of what a:9121 may have"
              action: "Raise pool-size-max, delete keys, or let keys expire."
  - name: EagleConnectionsHigh
    interval: 1m
    input_series:
      - series: 'redis_connected_clients{instance="a:9121"}'
        values: '95x40'
      - series: 'redis_config_maxclients{instance="a:9121"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleConnectionsHigh
        exp_alerts: []
      - eval_time: 6m
        alertname: EagleConnectionsHigh
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has 95% of maxclients"
              action: "CLIENT LIST shows who; raise maxclients (LimitNOFILE), or set timeout."
  - name: EagleRejectsConnections
    interval: 1m
    input_series:
      - series: 'redis_rejected_connections_total{instance="a:9121"}'
        values: '0x4 5x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleRejectsConnections
        exp_alerts: []
      - eval_time: 7m
        alertname: EagleRejectsConnections
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 turns clients away: maxclients is reached"
              action: "CLIENT LIST shows who; raise maxclients (LimitNOFILE)."
  - name: EagleCoreSaturated
    interval: 1m
    input_series:
      - series: 'eagle_core_busy_seconds_total{core="0",instance="a:9121"}'
        values: '0+59x40'
      - series: 'eagle_core_busy_seconds_total{core="1",instance="a:9121"}'
        values: '0+30x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleCoreSaturated
        exp_alerts: []
      - eval_time: 20m
        alertname: EagleCoreSaturated
        exp_alerts:
          - exp_labels: {severity: "warning", core: "0", instance: "a:9121"}
            exp_annotations:
              summary: "Shard 0 of a:9121 is saturated"
              action: "If only one shard is, look for a hot key or an expensive command (redis_commands_duration_seconds_total). If all are, add shards."
  - name: EagleErrorReplies
    interval: 1m
    input_series:
      - series: 'redis_total_error_replies{instance="a:9121"}'
        values: '0+60x40'
      - series: 'redis_commands_processed_total{instance="a:9121"}'
        values: '0+600x40'
      # Nothing succeeds, and refused commands are not processed.
      - series: 'redis_total_error_replies{instance="b:9121"}'
        values: '0+60x40'
      - series: 'redis_commands_processed_total{instance="b:9121"}'
        values: '7x40'
      # One in a hundred.
      - series: 'redis_total_error_replies{instance="c:9121"}'
        values: '0+60x40'
      - series: 'redis_commands_processed_total{instance="c:9121"}'
        values: '0+6000x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleErrorReplies
        exp_alerts: []
      - eval_time: 20m
        alertname: EagleErrorReplies
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 replies with 1.0 errors a second, more than one in 20"
              action: "eagle_command_errors_total has them by command and code."
          - exp_labels: {severity: "warning", instance: "b:9121"}
            exp_annotations:
              summary: "b:9121 replies with 1.0 errors a second, more than one in 20"
              action: "eagle_command_errors_total has them by command and code."
  - name: EagleLoginsFail
    interval: 1m
    input_series:
      - series: 'redis_acl_access_denied_auth_total{instance="a:9121"}'
        values: '0+120x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleLoginsFail
        exp_alerts: []
      - eval_time: 10m
        alertname: EagleLoginsFail
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 refuses 2 logins a second"
              action: "A wrong password in a client, or somebody guesses."
  - name: EagleReplicationBroken
    interval: 1m
    input_series:
      - series: 'eagle_link_up{instance="a:9121"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: EagleReplicationBroken
        exp_alerts: []
      - eval_time: 5m
        alertname: EagleReplicationBroken
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has no link to the server that it follows: its data is getting old"
              action: "eagle_link_down_reason in INFO replication says why. The server tries again by itself."
  - name: EagleReplicaDiverged
    interval: 1m
    input_series:
      - series: 'eagle_link_divergences_total{instance="a:9121"}'
        values: '0 0 0 1x30'
    alert_rule_test:
      - eval_time: 2m
        alertname: EagleReplicaDiverged
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleReplicaDiverged
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 could not apply a command of its primary, and needs a full sync"
              action: "Its log names the command. Look for a full disk, and for writes of clients on the replica. It syncs again by itself."
      - eval_time: 25m
        alertname: EagleReplicaDiverged
        exp_alerts: []
  - name: EagleFullSyncFails
    interval: 1m
    input_series:
      - series: 'eagle_link_failed_full_syncs_total{instance="a:9121"}'
        values: '0 0 1 1 1 6x20'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleFullSyncFails
        exp_alerts: []
      - eval_time: 6m
        alertname: EagleFullSyncFails
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "Full syncs of a:9121 fail again and again"
              action: "eagle_link_down_reason in INFO replication says why. The server tries again, less and less often."
  - name: EagleReplicaLags
    interval: 1m
    input_series:
      - series: 'redis_master_repl_offset{instance="a:9121"}'
        values: '0+20000000x20'
      # Keeps up.
      - series: 'redis_connected_slave_offset_bytes{instance="a:9121",slave_ip="10.0.0.2",slave_port="6379",slave_state="online"}'
        values: '0+20000000x20'
      # Stands still.
      - series: 'redis_connected_slave_offset_bytes{instance="a:9121",slave_ip="10.0.0.3",slave_port="6379",slave_state="online"}'
        values: '0x20'
      # Gets its first copy.
      - series: 'redis_connected_slave_offset_bytes{instance="a:9121",slave_ip="10.0.0.4",slave_port="6379",slave_state="send_bulk"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleReplicaLags
        exp_alerts: []
      - eval_time: 10m
        alertname: EagleReplicaLags
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121", slave_ip: "10.0.0.3", slave_port: "6379", slave_state: "online"}
            exp_annotations:
              summary: "The replica 10.0.0.3:6379 of a:9121 is 200MB behind"
              action: "The replica or the network is slower than the writes. Beyond repl-backlog-size, a broken link means a new copy."
  - name: EagleClusterNodeDown
    interval: 1m
    input_series: &links
      # Nobody reaches c. Only a does not reach b.
      - series: 'eagle_cluster_link_up{instance="a:9121",node="b"}'
        values: '1 1 0x20'
      - series: 'eagle_cluster_link_up{instance="c:9121",node="b"}'
        values: '1x20'
      - series: 'eagle_cluster_link_up{instance="a:9121",node="c"}'
        values: '1 1 0x20'
      - series: 'eagle_cluster_link_up{instance="b:9121",node="c"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: EagleClusterNodeDown
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleClusterNodeDown
        exp_alerts:
          - exp_labels: {severity: "critical", node: "c"}
            exp_annotations:
              summary: "No node of the cluster reaches node c: without a replica, clients cannot use its keys"
              action: "'eagle-node cluster status' shows its address. Start it again on the same folder."
  - name: EagleClusterLinkDown
    interval: 1m
    input_series: *links
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleClusterLinkDown
        exp_alerts: []
      - eval_time: 8m
        alertname: EagleClusterLinkDown
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121", node: "b"}
            exp_annotations:
              summary: "a:9121 does not reach node b, but other nodes do"
              action: "Check the network between the two, and the firewall for cluster-port."
  - name: EagleCertificateExpires
    interval: 1m
    input_series:
      - series: 'eagle_tls_expiry_timestamp_seconds{instance="a:9121",certificate="server"}'
        values: '605100x20'
      - series: 'eagle_tls_expiry_timestamp_seconds{instance="a:9121",certificate="client"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 8m
        alertname: EagleCertificateExpires
        exp_alerts: []
      - eval_time: 15m
        alertname: EagleCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:9121", certificate: server}
            exp_annotations:
              summary: "The server certificate of a:9121 expires within a week"
              action: "Renew its file. The server loads it with tls-auto-reload-interval, or by 'CONFIG SET tls-cert-file'."
  - name: EagleClusterNoMajority
    interval: 1m
    input_series:
      - series: 'eagle_cluster_has_leader{instance="a:9121"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: EagleClusterNoMajority
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleClusterNoMajority
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 does not reach a majority of its cluster: it serves no keys"
              action: "Start the other nodes, or repair the network. If their folders are lost for good, see 'eagle-node cluster recover'."
  - name: EagleVotersConcentrated
    interval: 1m
    input_series:
      # All nodes see it. The alert is the leader's.
      - series: 'eagle_cluster_voters_concentrated{instance="a:9121"}'
        values: '0 0 1x20'
      - series: 'eagle_cluster_is_leader{instance="a:9121"}'
        values: '1x22'
      - series: 'eagle_cluster_voters_concentrated{instance="b:9121"}'
        values: '0 0 1x20'
      - series: 'eagle_cluster_is_leader{instance="b:9121"}'
        values: '0x22'
    alert_rule_test:
      - eval_time: 10m
        alertname: EagleVotersConcentrated
        exp_alerts: []
      - eval_time: 13m
        alertname: EagleVotersConcentrated
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "One host or zone has a majority of the voters in the cluster of a:9121: its loss stops the cluster"
              action: "'eagle-node cluster status' names it. Run nodes on at least three hosts, and in three zones if you set cluster-zone."
  - name: EagleGroupsConcentrated
    interval: 1m
    input_series:
      - series: 'eagle_cluster_groups_concentrated{instance="a:9121"}'
        values: '0 0 2x20'
      - series: 'eagle_cluster_is_leader{instance="a:9121"}'
        values: '1x22'
    alert_rule_test:
      - eval_time: 10m
        alertname: EagleGroupsConcentrated
        exp_alerts: []
      - eval_time: 13m
        alertname: EagleGroupsConcentrated
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "a:9121"}
            exp_annotations:
              summary: "Primaries in the cluster of a:9121 that share a host or zone with all their in-sync replicas: 2"
              action: "'eagle-node cluster status' names them. Run 'eagle-node cluster rebalance', or add replicas elsewhere."
  - name: EagleNoReplicaInSync
    interval: 1m
    input_series: &in_sync
      # a loses both replicas, b loses one, and c has both.
      - series: 'eagle_cluster_replicas{instance="a:9121"}'
        values: '2x20'
      - series: 'eagle_cluster_replicas_in_sync{instance="a:9121"}'
        values: '2 2 0x20'
      - series: 'eagle_cluster_replicas{instance="b:9121"}'
        values: '2x20'
      - series: 'eagle_cluster_replicas_in_sync{instance="b:9121"}'
        values: '2 2 1x20'
      - series: 'eagle_cluster_replicas{instance="c:9121"}'
        values: '2x20'
      - series: 'eagle_cluster_replicas_in_sync{instance="c:9121"}'
        values: '2x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: EagleNoReplicaInSync
        exp_alerts: []
      - eval_time: 4m
        alertname: EagleNoReplicaInSync
        exp_alerts:
          - exp_labels: {severity: "critical", instance: "a:9121"}
            exp_annotations:
              summary: "No replica of a:9121 is in sync: if it fails now, clients cannot use its keys"
              action: "Start its replicas. GET /ready of a replica says what it lacks. Do not stop this node before."
  - name: EagleReplicaOutOfSync
    interval: 1m
    input_series: *in_sync
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleReplicaOutOfSync
        exp_alerts: []
      - eval_time: 8m
        alertname: EagleReplicaOutOfSync
        exp_alerts:
          - exp_labels: {severity: "warning", instance: "b:9121"}
            exp_annotations:
              summary: "Some replicas of b:9121 are not in sync"
              action: "Start the others. GET /ready of a replica says what it lacks. 'CLUSTER FORGET' removes one that never comes back."
  - name: EagleDegraded
    interval: 1m
    input_series:
      - series: 'eagle_cluster_degraded_primaries{job="eagledb",instance="a:9121"}'
        values: '0 1x10'
      - series: 'eagle_cluster_degraded_primaries{job="eagledb",instance="b:9121"}'
        values: '0 1x10'
    alert_rule_test:
      - eval_time: 4m
        alertname: EagleDegraded
        exp_alerts: []
      - eval_time: 7m
        alertname: EagleDegraded
        exp_alerts:
          - exp_labels: {severity: warning, job: eagledb}
            exp_annotations:
              summary: "Primaries of eagledb without a replica in sync: 1"
              action: "The status page of any node names them. Start their replicas, or add some."
  - name: EagleNotReadyLong
    interval: 1m
    input_series:
      - series: 'eagle_state{state="syncing",instance="a:9121"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 14m
        alertname: EagleNotReadyLong
        exp_alerts: []
      - eval_time: 16m
        alertname: EagleNotReadyLong
        exp_alerts:
          - exp_labels: {severity: "warning", state: "syncing", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has not become ready in 15 minutes"
              action: "GET /ready says what it lacks. Do not stop another node of its group before."
  - name: EagleCrashed
    interval: 1m
    input_series:
      - series: 'eagle_condition{condition="crashed",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleCrashed
        exp_alerts: []
      - eval_time: 3m
        alertname: EagleCrashed
        exp_alerts:
          - exp_labels: {severity: "warning", condition: "crashed", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has crashed or was killed, and runs again"
              action: "Read the end of the previous log. If it has no crash report, look for the OOM killer in dmesg."
  - name: EagleKeysDamaged
    interval: 1m
    input_series:
      - series: 'eagle_condition{condition="keys_damaged",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleKeysDamaged
        exp_alerts: []
      - eval_time: 3m
        alertname: EagleKeysDamaged
        exp_alerts:
          - exp_labels: {severity: "critical", condition: "keys_damaged", instance: "a:9121"}
            exp_annotations:
              summary: "Reads of some keys of a:9121 get IOERR"
              action: "The status page names the keys. Check the disk, then write them again or restore them."
  - name: EagleDropsClients
    interval: 1m
    input_series:
      - series: 'eagle_condition{condition="clients_dropped",instance="a:9121"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleDropsClients
        exp_alerts: []
      - eval_time: 3m
        alertname: EagleDropsClients
        exp_alerts:
          - exp_labels: {severity: "warning", condition: "clients_dropped", instance: "a:9121"}
            exp_annotations:
              summary: "a:9121 has refused or closed clients at a limit"
              action: "INFO stats has rejected_connections, evicted_clients and client_output_buffer_limit_disconnections. The log names the closed clients."
