# Alert rules for Prometheus. The scrape job must be called multiraft.
groups:
  - name: multiraft
    rules:
      - alert: MultiraftNodeDown
        expr: up{job="multiraft"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The node does not respond."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftNoNodes
        expr: absent(up{job="multiraft"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node in the job multiraft."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftNodeFailed
        expr: multiraft_engine_fenced > 0
        labels: {severity: critical}
        annotations:
          summary: "The log or the store has failed. Check the disk: the node restarts when it works."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftStoreStalled
        expr: multiraft_store_stalled > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The log or the store waits too long. Check the disk."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftLogDamaged
        expr: multiraft_log_damaged_batches_total > 0
        labels: {severity: critical}
        annotations:
          summary: "The log has damaged batches."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftPeerUnreachable
        expr: multiraft_transport_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node has no connection with node {{ $labels.peer }}."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftDuplicateNode
        expr: increase(multiraft_transport_duplicate_nodes_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Two processes claim the id of one peer."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftGroupWithoutLeader
        expr: multiraft_groups_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups have no leader."
          runbook: docs/operations/recovery.md#a-group-has-no-quorum
      - alert: MultiraftReplicaHalted
        expr: multiraft_groups_halted > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas wait for their state or for an upgrade."
          runbook: docs/operations/monitoring.md#monitoring
      - alert: MultiraftReplicaCorrupt
        expr: multiraft_groups_corrupt > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas differ from the other members and refuse their clients."
          runbook: docs/operations/recovery.md#replicas-differ
      - alert: MultiraftReplicaMissing
        expr: multiraft_groups_missing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node lacks {{ $value }} replicas that the directory records on it."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftReplicaReplaying
        expr: multiraft_groups_replaying > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas have not caught up with their leaders."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftGroupFailing
        expr: multiraft_groups_failing > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The calls of {{ $value }} groups keep failing at this node."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftVoterStalled
        expr: multiraft_voters_stalled > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters of the groups that this node leads make no progress."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftPeerLossy
        expr: multiraft_peers_lossy > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} peers of this node respond to small messages only."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftCertificateRefused
        expr: multiraft_refused_certificate_files > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node refuses a certificate, key or revocation file, and may not start again."
          runbook: docs/operations/monitoring.md#other-obstacles
      - alert: MultiraftDiskFull
        expr: multiraft_disk_full > 0
        labels: {severity: critical}
        annotations:
          summary: "The node refuses writes."
          runbook: docs/operations/recovery.md#a-disk-is-full
      - alert: MultiraftDiskLow
        expr: multiraft_disk_free_bytes / multiraft_disk_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than 15 % of the disk is free."
          runbook: docs/operations/recovery.md#a-disk-is-full
      - alert: MultiraftGroupNearQuota
        expr: multiraft_groups_near_quota > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups take four fifths of their quota."
          runbook: docs/operations/recovery.md#a-disk-is-full
      - alert: MultiraftMemoryLow
        expr: multiraft_memory_low > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Less than a third of the memory for indexes is left."
          runbook: docs/operations/monitoring.md#memory-runs-out
      - alert: MultiraftMemoryFull
        expr: multiraft_memory_stopped_groups > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups refuse new data, because the node lacks memory."
          runbook: docs/operations/monitoring.md#memory-runs-out
      - alert: MultiraftApiCertificateExpires
        expr: (multiraft_api_certificate_expiry_seconds - time()) / 86400 < 21
        labels: {severity: warning}
        annotations:
          summary: "The certificate for clients has less than 21 days left."
          runbook: docs/operations/recovery.md#a-certificate-has-expired
      - alert: MultiraftPeerCertificateExpires
        expr: (multiraft_peer_certificate_expiry_seconds - time()) / 86400 < 21
        labels: {severity: warning}
        annotations:
          summary: "The certificate for peers has less than 21 days left."
          runbook: docs/operations/recovery.md#a-certificate-has-expired
      - alert: MultiraftClocksDiffer
        expr: multiraft_clock_difference_seconds > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The node's clock differs from those of its peers by {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#clocks-differ
      - alert: MultiraftApplyBacklog
        expr: multiraft_unapplied_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Entries are committed faster than they are applied."
          runbook: docs/operations/install.md#sizing
      - alert: MultiraftSlowDisk
        expr: histogram_quantile(0.99, rate(multiraft_log_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One sync in a hundred takes more than 100 ms."
          runbook: docs/operations/install.md#sizing
      - alert: MultiraftFewFilesLeft
        expr: process_open_fds{job="multiraft"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Four fifths of the file descriptors are in use."
          runbook: docs/operations/install.md#sizing
      - alert: MultiraftCallsFail
        expr: >-
          sum by (job, instance) (rate(grpc_server_handled_total{job="multiraft",grpc_type="unary",
          grpc_code=~"Unavailable|Internal|Unknown|DataLoss|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (job, instance) (rate(grpc_server_handled_total{job="multiraft",grpc_type="unary"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the calls fail."
          runbook: docs/operations/monitoring.md#monitoring
      - alert: MultiraftMixedVersions
        expr: count by (job) (count by (job, version) (multiraft_build_info)) > 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "An upgrade is not finished."
          runbook: docs/operations/upgrade.md#upgrade
      # Only the directory's leader has the series multiraft_cluster_*. These rules aggregate by job, so a change of leader restarts no timer.
      - alert: MultiraftDirectoryWithoutLeader
        expr: min by (job) (multiraft_directory_contact_age_seconds) > 30
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The directory has no leader. Tenants are served, but nothing is created, moved or healed."
          runbook: docs/operations/recovery.md#the-directory-has-no-leader
      - alert: MultiraftNodeDead
        expr: max by (job) (multiraft_cluster_nodes{health="dead",wish=~"active|leaving"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are dead. Start them, or retire them."
          runbook: docs/operations/recovery.md#a-node-is-lost
      - alert: MultiraftHealingBlocked
        expr: max by (job) (multiraft_cluster_blocked_groups{reason=~"heal|resize"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups cannot get the voters that they should have."
          runbook: docs/operations/recovery.md#the-planner-is-blocked
      - alert: MultiraftMassFailure
        expr: max by (job) (multiraft_cluster_guarded_cells) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Many nodes are silent at once, so the planner heals nothing."
          runbook: docs/operations/recovery.md#the-planner-is-blocked
      - alert: MultiraftPlannerPaused
        expr: max by (job) (multiraft_cluster_paused) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The planner has been paused for an hour, and replaces no dead node."
          runbook: docs/operations/recovery.md#the-planner-is-blocked
      # The planner undoes a move after three minutes without progress, and tries it again. A single such attempt fires no alert.
      - alert: MultiraftMoveStuck
        expr: max by (job) (max_over_time(multiraft_cluster_move_stall_seconds[10m])) > 90
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "Moves keep stalling. `multiraft cluster plan` shows what they wait for."
          runbook: docs/operations/recovery.md#the-planner-is-blocked
      - alert: MultiraftBackupLate
        expr: multiraft_backup_late > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Writes at {{ $labels.instance }} do not reach the bucket. `multiraft top` shows the cause."
          runbook: docs/operations/monitoring.md#the-backup-is-late
      - alert: MultiraftBackupUpkeepFailing
        expr: multiraft_backup_upkeep_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Bases, deletions or heartbeats of {{ $labels.instance }} keep failing in the bucket. `multiraft top` shows the cause."
          runbook: docs/operations/monitoring.md#the-backup-is-late
      - alert: MultiraftBackupGap
        expr: increase(multiraft_backup_gaps_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Revisions at {{ $labels.instance }} were compacted before their upload. `multiraft backup list` shows them."
          runbook: docs/operations/monitoring.md#the-backup-is-late
      - alert: MultiraftNodeWithoutBucket
        expr: max by (job) (multiraft_backup_enabled) - min by (job) (multiraft_backup_enabled) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Some nodes have no bucket, so the groups that they lead are not backed up."
          runbook: docs/operations/monitoring.md#the-backup-is-late
