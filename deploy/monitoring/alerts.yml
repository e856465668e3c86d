# Prometheus alerts for EagleDB. The job that scrapes nodes (admin-port, /metrics) is expected to be called `eagledb`.
# Checked and fired by `promtool test rules alerts.test.yml`; that each metric exists is checked against a node (tests/tests/server/deployment/).
# severity: critical needs somebody now, warning can wait until the next morning.
groups:
  - name: eagledb-availability
    rules:
      - alert: EagleDown
        expr: up{job="eagledb"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: "systemctl status eagledb; journalctl -u eagledb. A node that cannot start names the directive and the remedy."
      - alert: EagleLoadingLong
        expr: eagle_state{state="loading"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been loading its pools for 15 minutes"
          action: "Compare eagle_loaded_bytes with eagle_loading_bytes. A start over a checkpoint is fast: is checkpoint-bytes 0, or was the checkpoint damaged (log)?"
      - alert: EagleDrainingLong
        expr: eagle_state{state="draining"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was asked to end 5 minutes ago and has not"
          action: "A client does not read its replies; shutdown-timeout bounds how long it is waited for."
      - alert: EagleNotServing
        expr: eagle_state{state="not_serving"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} runs and does not serve its keys"
          action: "GET /ready says why: the cluster is down, a shard is stuck, or a replica has no link."
      - alert: EagleNotReadyLong
        expr: eagle_state{state=~"syncing|joining"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not become ready in 15 minutes"
          action: "GET /ready says what it lacks. Do not stop another node of its group before."
      - alert: EagleCoreSilent
        expr: eagle_core_figures_age_seconds > 10
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.core }} of {{ $labels.instance }} has not responded for {{ $value | humanizeDuration }}"
          action: "Its thread is stuck. After a minute /live fails and the watchdog restarts the node. Keep the core dump."
      - alert: EagleCrashed
        expr: eagle_condition{condition="crashed"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has crashed or was killed, and runs again"
          action: "Read the end of the previous log. If it has no crash report, look for the OOM killer in dmesg."
      - alert: EagleRestarted
        expr: changes(redis_start_time_seconds[15m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was started more than once within 15 minutes"
          action: "journalctl -u eagledb says why it ended."

  - name: eagledb-durability
    rules:
      - alert: EaglePoolFailed
        expr: eagle_pool_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "A write or sync of shard {{ $labels.shard }} of {{ $labels.instance }} failed: it takes no writes"
          action: "Look at the disk (dmesg), then restart the node: only that clears it."
      - alert: EaglePoolLacksSpace
        expr: eagle_pool_lacks_space == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The pool of shard {{ $labels.shard }} of {{ $labels.instance }} cannot grow: what does not fit is refused"
          action: "Make room in the file system, or raise pool-size-max; it is tried again every second."
      - alert: EagleRefusesWrites
        expr: eagle_state{state="refusing_writes"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes"
          action: "GET /ready says why: a failed or hung disk, no space or memory, too few replicas, a busy script or a pause."
      - alert: EagleDamageFound
        expr: eagle_scrub_damaged_total > 0 # Since the start: a repair does not remove its cause.
        labels: {severity: critical}
        annotations:
          summary: "Records of shard {{ $labels.shard }} of {{ $labels.instance }} are damaged in memory or on the medium"
          action: "The log has their places. Save what can be read, check the memory (EDAC, mcelog) and the disk, then eagle-node check."
      - alert: EagleKeysDamaged
        expr: eagle_condition{condition="keys_damaged"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Reads of some keys of {{ $labels.instance }} get IOERR"
          action: "The status page names the keys. Check the disk, then write them again or restore them."
      - alert: EagleStartedOverDamage
        expr: eagle_recovery_damaged_places > 0 or eagle_recovery_lost_keys > 0
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} was started over damage (accept-damage)"
          action: "Older values may be back and keys gone; what lay there is in shard-NN.quarantine-SECONDS."
      - alert: EagleSnapshotFailed
        expr: redis_rdb_last_bgsave_status == 0
        labels: {severity: warning}
        annotations:
          summary: "The last snapshot of {{ $labels.instance }} failed"
          action: "The log says why. The snapshot before it is still there. Free space in snapshot-dir, then send BGSAVE."
      - alert: EagleSnapshotOverdue
        expr: >-
          time() - eagle_snapshot_timestamp_seconds > 2 * (eagle_snapshot_period_seconds > 0)
          and on (instance) redis_uptime_in_seconds > eagle_snapshot_period_seconds
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The newest snapshot of {{ $labels.instance }} is older than twice its schedule"
          action: "The status page has its age, and the reason for a failure. Send BGSAVE, and read the log."
      - alert: EagleBackupFailing
        expr: eagle_backup_state{state=~"failing|foreign"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.instance }} is {{ $labels.state }}"
          action: "The status page has the error. failing: check the store and the credentials. foreign: choose a new backup-url."
      - alert: EagleBackupOverdue
        expr: >-
          time() - eagle_backup_until_timestamp_seconds > eagle_backup_period_seconds
          unless on (instance) eagle_backup_state{state=~"off|standby"} == 1
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.instance }} is more than 30 minutes behind its schedule"
          action: "Newer writes would be lost with the host. The status page has the state, and the bytes that wait for their upload."
      - alert: EagleDiskLow
        expr: eagle_disk_free_bytes / eagle_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than a tenth of the disk of {{ $labels.path }} on {{ $labels.instance }} is free"
          action: "Free space or enlarge the volume. On a full disk, snapshots fail first, and then writes."
      - alert: EagleCommitsSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(eagle_commit_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One of 100 commits of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          action: "The disk is slow or shared: iostat -x; see sync and CLIENT DURABILITY."
      - alert: EagleSyncsDelayed
        expr: rate(eagle_syncs_delayed_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of shard {{ $labels.shard }} of {{ $labels.instance }} are due before the last one is done"
          action: "More than the last second could be lost with the power: the disk cannot follow."

  - name: eagledb-capacity
    rules:
      - alert: EagleMemoryHigh
        expr: >-
          redis_memory_used_bytes / (redis_memory_max_bytes > 0) > 0.9
          and on (instance) redis_instance_info{maxmemory_policy="noeviction"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of maxmemory"
          action: "Beyond it writes are refused: raise it, delete keys, or set a maxmemory-policy that evicts."
      - alert: EagleLogNearlyFull
        expr: sum without (shard) (eagle_log_data_bytes) / (sum without (shard) (eagle_log_max_bytes) > 0) > 0.85
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Live records take {{ $value | humanizePercentage }} of what {{ $labels.instance }} may have"
          action: "Raise pool-size-max, delete keys, or let keys expire."
      - alert: EagleConnectionsHigh
        expr: redis_connected_clients / redis_config_maxclients > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of maxclients"
          action: "CLIENT LIST shows who; raise maxclients (LimitNOFILE), or set timeout."
      - alert: EagleRejectsConnections
        expr: increase(redis_rejected_connections_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} turns clients away: maxclients is reached"
          action: "CLIENT LIST shows who; raise maxclients (LimitNOFILE)."
      - alert: EagleDropsClients
        expr: eagle_condition{condition="clients_dropped"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused or closed clients at a limit"
          action: "INFO stats has rejected_connections, evicted_clients and client_output_buffer_limit_disconnections. The log names the closed clients."
      - alert: EagleCoreSaturated
        expr: rate(eagle_core_busy_seconds_total[5m]) > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.core }} of {{ $labels.instance }} is saturated"
          action: "If only one shard is, look for a hot key or an expensive command (redis_commands_duration_seconds_total). If all are, add shards."
      - alert: EagleErrorReplies
        expr: >-
          rate(redis_total_error_replies[5m]) > 0.1
          and rate(redis_total_error_replies[5m]) > 0.05 * rate(redis_commands_processed_total[5m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} replies with {{ $value | printf \"%.1f\" }} errors a second, more than one in 20"
          action: "eagle_command_errors_total has them by command and code."
      - alert: EagleLoginsFail
        expr: rate(redis_acl_access_denied_auth_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} logins a second"
          action: "A wrong password in a client, or somebody guesses."

  - name: eagledb-replication
    rules:
      - alert: EagleReplicationBroken
        expr: eagle_link_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no link to the server that it follows: its data is getting old"
          action: "eagle_link_down_reason in INFO replication says why. The server tries again by itself."
      - alert: EagleReplicaDiverged
        expr: increase(eagle_link_divergences_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not apply a command of its primary, and needs a full sync"
          action: "Its log names the command. Look for a full disk, and for writes of clients on the replica. It syncs again by itself."
      - alert: EagleFullSyncFails
        expr: increase(eagle_link_failed_full_syncs_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Full syncs of {{ $labels.instance }} fail again and again"
          action: "eagle_link_down_reason in INFO replication says why. The server tries again, less and less often."
      - alert: EagleReplicaLags
        expr: >-
          redis_master_repl_offset - on (instance) group_right () redis_connected_slave_offset_bytes{slave_state="online"} > 10e6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica {{ $labels.slave_ip }}:{{ $labels.slave_port }} of {{ $labels.instance }} is {{ $value | humanize }}B behind"
          action: "The replica or the network is slower than the writes. Beyond repl-backlog-size, a broken link means a new copy."

  - name: eagledb-cluster
    rules:
      - alert: EagleClusterNodeDown
        expr: max by (node) (eagle_cluster_link_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of the cluster reaches node {{ $labels.node }}: without a replica, clients cannot use its keys"
          action: "'eagle-node cluster status' shows its address. Start it again on the same folder."
      - alert: EagleClusterLinkDown
        expr: eagle_cluster_link_up == 0 and on (node) max by (node) (eagle_cluster_link_up) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not reach node {{ $labels.node }}, but other nodes do"
          action: "Check the network between the two, and the firewall for cluster-port."
      - alert: EagleCertificateExpires
        expr: (eagle_tls_expiry_timestamp_seconds > 0) - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within a week"
          action: "Renew its file. The server loads it with tls-auto-reload-interval, or by 'CONFIG SET tls-cert-file'."
      - alert: EagleClusterNoMajority
        expr: eagle_cluster_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not reach a majority of its cluster: it serves no keys"
          action: "Start the other nodes, or repair the network. If their folders are lost for good, see 'eagle-node cluster recover'."
      - alert: EagleVotersConcentrated
        expr: eagle_cluster_voters_concentrated == 1 and eagle_cluster_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One host or zone has a majority of the voters in the cluster of {{ $labels.instance }}: its loss stops the cluster"
          action: "'eagle-node cluster status' names it. Run nodes on at least three hosts, and in three zones if you set cluster-zone."
      - alert: EagleGroupsConcentrated
        expr: eagle_cluster_groups_concentrated > 0 and eagle_cluster_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Primaries in the cluster of {{ $labels.instance }} that share a host or zone with all their in-sync replicas: {{ $value }}"
          action: "'eagle-node cluster status' names them. Run 'eagle-node cluster rebalance', or add replicas elsewhere."
      - alert: EagleNoReplicaInSync
        expr: eagle_cluster_replicas_in_sync == 0 # Primaries of a cluster without any replica lack it.
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.instance }} is in sync: if it fails now, clients cannot use its keys"
          action: "Start its replicas. GET /ready of a replica says what it lacks. Do not stop this node before."
      - alert: EagleDegraded
        # Every node reports it, so it also fires if the primary itself is not scraped.
        expr: max by (job) (eagle_cluster_degraded_primaries) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Primaries of {{ $labels.job }} without a replica in sync: {{ $value }}"
          action: "The status page of any node names them. Start their replicas, or add some."
      - alert: EagleReplicaOutOfSync
        expr: eagle_cluster_replicas_in_sync > 0 and eagle_cluster_replicas_in_sync < eagle_cluster_replicas
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some replicas of {{ $labels.instance }} are not in sync"
          action: "Start the others. GET /ready of a replica says what it lacks. 'CLUSTER FORGET' removes one that never comes back."
