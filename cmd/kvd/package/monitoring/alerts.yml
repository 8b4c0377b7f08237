# Prometheus alerting rules for kvd. List this file under rule_files, and name the scrape job "kvd".
# Each alert has a recommended action and a link to the relevant section of the manual.
groups:
  - name: kvd
    rules:
      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0 or (up == 0 and on (job, instance) last_over_time(kvd_build_info[1d]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          action: "Restart the node. If it is permanently lost, replace it before a second node fails."
          runbook: docs/operations.md#replacing-a-dead-node

      # Writes that fail this way were not applied.
      - alert: KvdRequestsRefused
        expr: rate(kvd_requests_unavailable_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses requests because too few replicas respond"
          action: "Run kvd health to find the nodes that are down, and restart them."
          runbook: docs/monitoring.md#health-checks

      # After a lack of disk space or file descriptors, writes resume automatically. An engine that
      # has become read-only needs a restart.
      - alert: KvdTakesNoWrites
        expr: kvd_engine_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The storage engine of {{ $labels.instance }} refuses writes"
          action: "Run kvd health for the cause. Free disk space, or fix the error in the log and restart the node."
          runbook: docs/operations.md#a-full-disk

      - alert: KvdDataDamaged
        expr: kvd_engine_damaged_tables > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt SSTables"
          action: "Run kvd health to see whether the other replicas can restore the data. Check the disk."
          runbook: docs/operations.md#repairing-a-node

      - alert: KvdDiskNearlyFull
        expr: >-
          kvd_disk_available_bytes >= 0
          and (kvd_disk_available_bytes < kvd_engine_local_bytes / 5
          or kvd_disk_available_bytes < clamp_max(kvd_disk_capacity_bytes / 5, 1.5e9)
          or predict_linear(kvd_disk_available_bytes[6h], 86400) < 0
          and kvd_disk_available_bytes < kvd_engine_local_bytes)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B left for new data"
          action: "Delete data, free disk space or add a node. Only deletes succeed when the disk is full."
          runbook: docs/operations.md#a-full-disk

      # Throttling starts earlier, and shows in kvd_engine_write_pace_seconds_total.
      - alert: KvdWritesStall
        expr: rate(kvd_engine_write_stall_seconds_total[10m]) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} are stalled {{ $value | humanizePercentage }} of the time"
          action: "The disk or CPU is too slow for the write load. Add a node or use a faster disk."
          runbook: docs/operations.md#adding-a-node

      # At the limit, the node also refuses writes as a fallback replica.
      - alert: KvdHintsPileUp
        expr: kvd_hints_pending > 2e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stores {{ $value | humanize }} hints for {{ $labels.peer }}"
          action: "Restart or replace {{ $labels.peer }}. Hints beyond the limit of about 4 million are dropped."
          runbook: docs/operations.md#replacing-a-dead-node

      - alert: KvdNodesDisagree
        expr: kvd_duplicate_ids > 0 or kvd_refusing_peers > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejected by its peers or sees a duplicate node ID"
          action: "Run kvd health to find the nodes. Stop the duplicate, or correct the settings and certificates."
          runbook: docs/monitoring.md#health-issues

      - alert: KvdCertificateExpires
        expr: kvd_certificate_left_seconds < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Renew the certificate and copy it to the node, which loads it without a restart."
          runbook: docs/security.md#certificates

      - alert: KvdBackupMissing
        expr: >-
          kvd_backup_age_seconds > 2 * kvd_backup_every_seconds
          or (time() - process_start_time_seconds > 2 * kvd_backup_every_seconds)
          unless kvd_backup_age_seconds
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen no complete backup for two backup intervals"
          action: "Run kvd status on the node for the cause."
          runbook: docs/backup.md#scheduled-backups

      - alert: KvdFewFileHandles
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) kvd_build_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptor limit"
          action: "Raise LimitNOFILE and restart the node. Writes are refused when no file descriptor is left."
          runbook: docs/deployment.md#file-descriptors-and-connections

      - alert: KvdPeersDown
        expr: kvd_gossip_members{state="down"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} considers {{ $value }} members down"
          action: "Restart those members. If only this node considers them down, check its network."
          runbook: docs/monitoring.md#health-issues

      - alert: KvdWritesInDoubt
        expr: rate(kvd_requests_in_doubt_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} end with an unknown outcome"
          action: "Run kvd health to find a slow or failing replica. These writes may have been applied, so retry only idempotent ones."
          runbook: docs/monitoring.md#health-checks

      # More than 4,096 requests are in flight on the node.
      - alert: KvdOverloaded
        expr: rate(kvd_requests_overloaded_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests because too many are in flight"
          action: "Reduce the load on the node, or add a node."
          runbook: docs/deployment.md#capacity

      - alert: KvdAtResourceLimit
        expr: rate(kvd_refusals_total{cause!="disk"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses clients at a limit: {{ $labels.cause }}"
          action: "Run kvd health for advice. Reduce the load, or raise the limit."
          runbook: docs/deployment.md#capacity

      # The metric also counts writes that are refused because of too many siblings or hints.
      - alert: KvdStoreErrors
        expr: rate(kvd_store_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Reads or writes of the storage engine on {{ $labels.instance }} fail"
          action: "Check the node's log and kvd status."
          runbook: docs/monitoring.md#node-status

      - alert: KvdObjectStoreErrors
        expr: rate(kvd_tier_request_errors_total[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Requests from {{ $labels.instance }} to its object store fail"
          action: "Check the object store and the access keys. Reads of remote SSTables fail until it is reachable."
          runbook: docs/reference/object-stores.md#when-the-store-fails

      - alert: KvdScrubFoundCorruption
        expr: increase(kvd_engine_scrub_damages_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The scrub found corruption on {{ $labels.instance }}"
          action: "Check the disk, even if the corruption was repaired."
          runbook: docs/operations.md#scrubbing

      - alert: KvdCompactionBehind
        expr: >-
          delta(kvd_engine_compaction_debt_bytes[1h]) > 0
          and kvd_engine_compaction_debt_bytes > 1e9
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "Compaction on {{ $labels.instance }} has been falling behind for hours"
          action: "The disk or CPU is too slow for the write load. Add a node or use a faster disk."
          runbook: docs/operations.md#adding-a-node

      - alert: KvdHintsNotDelivered
        expr: >-
          delta(kvd_hints_pending[10m]) > 0
          and on (instance) kvd_gossip_members{state="down"} == 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "Hints for {{ $labels.peer }} accumulate on {{ $labels.instance }} although no node is down"
          action: "Check the disk and the log of {{ $labels.peer }}."
          runbook: docs/monitoring.md#health-issues

      - alert: KvdHintsDropped
        expr: increase(kvd_hints_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached its hint limit and drops new hints"
          action: "Restart or replace the node that is down. Anti-entropy then repairs its data."
          runbook: docs/operations.md#replacing-a-dead-node

      # There is no connection to a peer, or its send queue is full. Requests and bulk transfers
      # each have a queue of 8 MiB.
      - alert: KvdPeerMessagesDropped
        expr: >-
          rate(kvd_peer_messages_dropped_total[5m]) > 0
          and on (instance) kvd_gossip_members{state="down"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops messages to its peers although no node is down"
          action: "Check for a slow or lossy network, or a slow peer."
          runbook: docs/monitoring.md#health-checks

      # The nodes have different member lists, bucket rules or versions.
      - alert: KvdPeerMessagesRefused
        expr: >-
          rate(kvd_peer_messages_refused_total{reason="wrong cluster"}[5m]) > 0
          or rate(kvd_peer_messages_refused_total{reason=`stranger`}[5m]) > 0
          or rate(kvd_peer_messages_refused_total{reason="malformed"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects messages from other nodes ({{ $labels.reason }})"
          action: "Compare the settings and versions of the nodes, and stop nodes that were removed."
          runbook: docs/monitoring.md#health-checks

      - alert: KvdCertificatesRefused
        expr: rate(kvd_quic_certificates_refused_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects certificates of clients or peers"
          action: "Find the client or peer in the node's log, and renew or replace its certificate."
          runbook: docs/security.md#certificates

      - alert: KvdLoginFailures
        expr: increase(kvd_auth_login_failures_total[5m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects many logins over {{ $labels.protocol }}"
          action: "Find the client's address in the log lines 'login failed'. Update its token, or block the address."
          runbook: docs/security.md#failed-logins

      - alert: KvdBackupFailed
        expr: increase(kvd_backups_total{result="error"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.instance }} failed"
          action: "Run kvd status on the node for the cause."
          runbook: docs/backup.md#taking-a-backup

      - alert: KvdBackupIncomplete
        expr: kvd_backup_missing_nodes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The latest backup is missing the data of {{ $value }} members"
          action: "Run kvd health to list them. Every member must be running and write to the same destination."
          runbook: docs/backup.md#complete-backups

      - alert: KvdCatchingUp
        expr: kvd_catchup_missing_partitions > 0 or kvd_catchup_unverified_partitions > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is still catching up on {{ $value }} partitions"
          action: "Do not stop or replace another node. Run kvd health to see what the node is waiting for."
          runbook: docs/monitoring.md#catching-up

      - alert: KvdTopologyVoteLost
        expr: kvd_topology_vote_lost > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a new disk and cannot vote on topology changes"
          action: "Run kvd health to see whether to restart other voters or to run kvd node recover."
          runbook: docs/operations.md#losing-a-majority-of-voters

      # Nodes compare their clocks only once the cluster uses TTLs.
      - alert: KvdClockSkewed
        expr: abs(kvd_clock_skew_seconds) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          action: "Synchronize the clock with NTP."
          runbook: docs/consistency.md#expiry

      # The alert comes from the rebalance coordinator, which may not be the blocking node.
      - alert: KvdMoveStuck
        expr: kvd_stuck_partitions > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One node blocks the rebalancing of {{ $value }} partitions"
          action: "Run kvd node ls to find the node and the cause."
          runbook: docs/reference/nodes.md#if-rebalancing-does-not-progress

      - alert: KvdMovesStalled
        expr: kvd_moving_partitions > 0 and changes(kvd_moving_partitions[1h]) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Rebalancing has made no progress for an hour, with {{ $value }} partitions left"
          action: "Run kvd health to see whether rebalancing is paused or blocked."
          runbook: docs/reference/nodes.md#if-rebalancing-does-not-progress

      # These two need kvd mirror run --metrics. The lag is also high during a long first copy.
      - alert: KvdMirrorLagging
        expr: kvd_mirror_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind its source"
          action: "Run kvd mirror status to find the cause. A failover would lose the writes of that time."
          runbook: docs/mirrors.md#if-a-mirror-lags

      # A mirror that has exited reports no lag. Remove its scrape target after a promotion.
      - alert: KvdMirrorDown
        expr: last_over_time(kvd_mirror_lag_seconds[30d]) and on (job, instance) up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.mirror }} on {{ $labels.instance }} is not running"
          action: "Read its log or run kvd mirror status. If the source has lost data, promote the target or accept the loss; otherwise start the mirror again."
          runbook: docs/mirrors.md#if-a-mirror-lags
