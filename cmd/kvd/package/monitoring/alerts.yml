# Alerts on kvd for Prometheus: list this file under rule_files. Each names what to do, and the
# section of the manual that says more.
groups:
  - name: kvd
    rules:
      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: Start it again. If it will not come back, replace it before a second one fails.
          runbook: docs/operations.md#replacing-a-dead-node

      - alert: KvdRequestsRefused
        expr: rate(kvd_requests_unavailable_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses requests, because too few replicas answer"
          action: "Start the nodes that are down: kvd health names them."
          runbook: docs/monitoring.md#is-all-well

      - alert: KvdTakesNoWrites
        expr: kvd_engine_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no writes"
          action: "kvd health says why: make room on its disk, or see its log and restart it."
          runbook: docs/monitoring.md#is-all-well

      - alert: KvdDataDamaged
        expr: kvd_engine_damaged_tables > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} tables that cannot be read in full"
          action: "kvd health says whether other nodes have all of it, and what to do. Check the disk."
          runbook: docs/cli.md#after-damage

      - alert: KvdDiskNearlyFull
        expr: kvd_disk_free_bytes < clamp_min(kvd_engine_local_bytes / 5, 1.5e9)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B free"
          action: Make room or add a node. Writes stop when the disk is full.
          runbook: docs/operations.md#capacity

      - alert: KvdWritesStall
        expr: rate(kvd_engine_write_stall_seconds_total[10m]) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes no writes for {{ $value | humanizePercentage }} of the time"
          action: Its disk or processors are too slow for the writes. Add a node, or a faster disk.
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdHintsPileUp
        expr: kvd_hints_pending > 2e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps {{ $value | humanize }} writes for {{ $labels.peer }}"
          action: "Bring {{ $labels.peer }} back or replace it. Beyond 4 million hints are dropped."
          runbook: docs/operations.md#replacing-a-dead-node

      - alert: KvdNodesDisagree
        expr: kvd_duplicate_ids > 0 or kvd_refusing_peers > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is refused by other nodes, or an id is used twice"
          action: "kvd health names the nodes: stop the copy, or correct settings and certificates."
          runbook: docs/monitoring.md#is-all-well

      - alert: KvdCertificateExpires
        expr: kvd_certificate_left_seconds < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Renew it and copy it to the node, which takes it without a restart.
          runbook: docs/operations.md#certificates

      - alert: KvdBackupMissing
        expr: >-
          kvd_backup_age_seconds > 2 * kvd_backup_every_seconds
          or (time() - process_start_time_seconds > 2 * kvd_backup_every_seconds)
          unless kvd_backup_age_seconds
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has missed two backups"
          action: kvd status says why.
          runbook: docs/backup.md#backup

      - alert: KvdFewFileHandles
        expr: process_open_fds{job="kvd"} / process_max_fds{job="kvd"} > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file handles"
          action: Raise the limit (LimitNOFILE) and restart it. Without handles writes are refused.
          runbook: docs/operations.md#capacity

      - alert: KvdPeersDown
        expr: kvd_gossip_members{state="down"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} considers {{ $value }} members down"
          action: "Start them. If only this node sees them down, check its network."
          runbook: docs/monitoring.md#is-all-well

      - alert: KvdWritesInDoubt
        expr: rate(kvd_requests_in_doubt_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "writes through {{ $labels.instance }} are not confirmed in time"
          action: "Look for a slow or failing replica: kvd health. Clients have to retry these writes."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdOverloaded
        expr: rate(kvd_requests_overloaded_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects requests because too many are in flight"
          action: "Reduce its load or add a node."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdStoreErrors
        expr: rate(kvd_store_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the storage engine of {{ $labels.instance }} fails requests"
          action: "Check its log and kvd status."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdObjectStoreErrors
        expr: rate(kvd_tier_request_errors_total[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "requests of {{ $labels.instance }} to its object store fail"
          action: "Check the store and the access keys. Reads of tiered data fail meanwhile."
          runbook: docs/object-stores.md#when-the-store-fails

      - alert: KvdScrubFoundCorruption
        expr: increase(kvd_engine_scrub_damages_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the scrub found corruption on {{ $labels.instance }}"
          action: "Check the disk, even if the corruption was repaired."
          runbook: docs/cli.md#after-damage

      - alert: KvdCompactionBehind
        expr: >-
          delta(kvd_engine_compaction_debt_bytes[1h]) > 0
          and kvd_engine_compaction_debt_bytes > 1e9
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "compaction on {{ $labels.instance }} has been falling behind for hours"
          action: "Its disk or processors are too slow for the writes. Add a node, or a faster disk."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdHintsNotDelivered
        expr: >-
          delta(kvd_hints_pending[10m]) > 0
          and on (instance) kvd_gossip_members{state="down"} == 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "hints of {{ $labels.instance }} for {{ $labels.peer }} grow although no node is down"
          action: "Check the disk and the log of {{ $labels.peer }}."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdHintsDropped
        expr: increase(kvd_hints_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops hints beyond its limit"
          action: "Bring the missing node back or replace it. Anti-entropy then repairs it."
          runbook: docs/operations.md#replacing-a-dead-node

      - alert: KvdPeerMessagesDropped
        expr: >-
          rate(kvd_peer_messages_dropped_total[5m]) > 0
          and on (instance) kvd_gossip_members{state="down"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops messages to its peers although no node is down"
          action: "Look for a slow or lossy network, or a slow peer."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdPeerMessagesRefused
        expr: >-
          rate(kvd_peer_messages_refused_total{reason="wrong cluster"}[5m]) > 0
          or rate(kvd_peer_messages_refused_total{reason="stranger"}[5m]) > 0
          or rate(kvd_peer_messages_refused_total{reason="malformed"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses messages of other nodes ({{ $labels.reason }})"
          action: "Compare the settings and versions of the nodes, and stop nodes that were removed."
          runbook: docs/monitoring.md#what-to-alert-on

      - alert: KvdCertificatesRefused
        expr: rate(kvd_quic_certificates_refused_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses certificates"
          action: "Its log names the client or node. Renew or replace that certificate."
          runbook: docs/operations.md#certificates

      - alert: KvdBackupFailed
        expr: increase(kvd_backups_total{result="error"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a backup of {{ $labels.instance }} has failed"
          action: "kvd status says why."
          runbook: docs/backup.md#backup

      - alert: KvdBackupIncomplete
        expr: kvd_backup_missing_nodes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the latest backup lacks the parts of {{ $value }} members"
          action: "kvd health names them. Every member must be up and write to the same store."
          runbook: docs/backup.md#complete-backups

      - alert: KvdCatchingUp
        expr: kvd_catchup_missing_partitions > 0 or kvd_catchup_unverified_partitions > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is still catching up on {{ $value }} partitions"
          action: "Do not stop or replace another node. kvd health says what it is waiting for."
          runbook: docs/monitoring.md#catching-up

      - alert: KvdTopologyVoteLost
        expr: kvd_topology_vote_lost > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the new disk of {{ $labels.instance }} has no topology vote"
          action: "kvd health says whether to start other voters or to run kvd node recover."
          runbook: docs/operations.md#most-voters-are-lost

      - alert: KvdClockSkewed
        expr: abs(kvd_clock_skew_seconds) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          action: "Synchronize it (NTP)."
          runbook: docs/cluster.md#values-that-expire

      - alert: KvdMoveStuck
        expr: kvd_stuck_partitions > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the move of {{ $value }} partitions is blocked by one node"
          action: "kvd node ls names the node and the cause."
          runbook: docs/operations.md#adding-and-removing-nodes

      - alert: KvdMovesStalled
        expr: kvd_moving_partitions > 0 and changes(kvd_moving_partitions[1h]) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions are moving, and none has finished for an hour"
          action: "kvd health says whether the moves are paused or blocked."
          runbook: docs/operations.md#adding-and-removing-nodes
