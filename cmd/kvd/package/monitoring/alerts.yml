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
