# Gabion's alert rules, as a rule file of Prometheus. The chart makes its PrometheusRule of them.
#
# Targets need the label gabion_cluster, and the servers' job must be gabion-server: see
# docs/operate/alerts.md. Every rule keeps gabion_cluster and joins on it, so that clusters do
# not mix. No rule fires per volume, because one failure can affect thousands.
groups:
  - name: gabion-servers
    rules:
      - alert: GabionMetricsMissing
        expr: |
          max by (gabion_cluster) (up{job="gabion-server"}) == 0
          or absent(up{job="gabion-server"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus reaches no Gabion server.
          description: >-
            All servers are down, or Prometheus cannot scrape them. No other alert can fire.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#metrics-missing

      - alert: GabionNoLeader
        expr: |
          max by (gabion_cluster) (up{job="gabion-server"}) == 1
          unless on (gabion_cluster) gabion_raft_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The metadata service has no leader.
          description: Volumes cannot be created, attached or failed over, and no schedule runs.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#no-leader

      - alert: GabionServerDown
        expr: min by (gabion_cluster, server, rack) (gabion_server_up) == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: A server is down.
          description: >-
            The leader hears nothing from server {{ $labels.server }} in rack {{ $labels.rack }}.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#server-down

      - alert: GabionScrapeFailing
        expr: |
          max by (gabion_cluster, job, instance) (up{job=~"gabion-.+"}) == 0
          and on (gabion_cluster) min by (gabion_cluster) (gabion_server_up) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape a Gabion process.
          description: >-
            All servers are up, but {{ $labels.job }} on {{ $labels.instance }} does not answer.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#scrape-failing

      - alert: GabionMetadataStuck
        expr: |
          max by (gabion_cluster, instance) (
            gabion_raft_commit_index > gabion_raft_applied_index
            and changes(gabion_raft_applied_index[5m]) == 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server does not apply changes to the metadata.
          description: "{{ $labels.instance }} has committed Raft entries that it does not apply."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#metadata-stuck

      # A certificate may be valid for hours or for years, so the limit is relative.
      - alert: GabionCertificateExpiring
        expr: |
          min by (gabion_cluster, instance, issuer) (
            gabion_tls_certificate_expiry_timestamp_seconds - time()
            < gabion_tls_certificate_lifetime_seconds / 10
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server's certificate was not renewed.
          description: >-
            The {{ $labels.issuer }} certificate of {{ $labels.instance }} has
            {{ $value | humanizeDuration }} left.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#certificate-expiring

  - name: gabion-disks
    rules:
      - alert: GabionDiskOffline
        expr: min by (gabion_cluster, instance, disk_id, path) (gabion_disk_online) == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: A disk has failed or lost its mount.
          description: Disk {{ $labels.path }} on {{ $labels.instance }} is not usable.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-offline

      - alert: GabionDiskImpaired
        expr: |
          max by (gabion_cluster, instance, disk_id, path) (gabion_disk_hung == 1 or gabion_disk_slow == 1)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: A disk is hung or very slow.
          description: Disk {{ $labels.path }} on {{ $labels.instance }} makes too little progress.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-impaired

      # This alert and the next count reclaimable space as available, if a leader reports it.
      # A new disk fills quickly until it has its share, so the first half does not count.
      # The chart replaces the 24 with monitoring.rules.diskFullHours.
      - alert: GabionDiskFillingUp
        expr: |
          min by (gabion_cluster, instance, disk_id, path) (
            (
              gabion_disk_available_bytes + on (gabion_cluster, disk_id) group_left ()
                max by (gabion_cluster, disk_id) (gabion_disk_reclaimable_bytes)
              or gabion_disk_available_bytes
            ) / -(deriv(gabion_disk_available_bytes[3h]) < 0)
            and gabion_disk_available_bytes < gabion_disk_capacity_bytes / 2
          ) < 24 * 3600
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A disk will soon be full.
          description: >-
            Disk {{ $labels.path }} on {{ $labels.instance }} will be full in
            {{ $value | humanizeDuration }}, at the rate of the last 3 hours.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-filling-up

      - alert: GabionDiskNearlyFull
        expr: |
          min by (gabion_cluster, instance, disk_id, path) (
            (
              gabion_disk_available_bytes + on (gabion_cluster, disk_id) group_left ()
                max by (gabion_cluster, disk_id) (gabion_disk_reclaimable_bytes)
              or gabion_disk_available_bytes
            ) / gabion_disk_capacity_bytes
          ) < 0.1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A disk stays above the high-water mark.
          description: >-
            Disk {{ $labels.path }} on {{ $labels.instance }} has {{ $value | humanizePercentage }}
            free or reclaimable.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-nearly-full

      - alert: GabionDiskErrors
        expr: |
          max by (gabion_cluster, instance, disk_id, path) (
            increase(gabion_disk_corrupt_blocks_total[1h]) > 0
            or increase(gabion_disk_damaged_checksum_pages_total[1h]) > 0
            or increase(gabion_disk_read_errors_total[1h]) > 0
          )
          unless on (gabion_cluster, disk_id) (gabion_disk_corrupting == 1 or gabion_disk_online == 0)
        labels: {severity: warning}
        annotations:
          summary: A disk returned bad data, or failed a read.
          description: >-
            Disk {{ $labels.path }} on {{ $labels.instance }} had errors in the last hour.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-errors

      - alert: GabionDiskCorrupting
        expr: max by (gabion_cluster, server, disk_id, path) (gabion_disk_corrupting) == 1
        labels: {severity: warning}
        annotations:
          summary: A disk keeps corrupting data.
          description: >-
            Disk {{ $labels.path }} on {{ $labels.server }} has reached --corruption-limit. Replace
            it.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#disk-corrupting

  - name: gabion-volumes
    rules:
      # The leader also counts closed volumes. The primaries also report while there is no leader.
      - alert: GabionVolumesBlocked
        expr: |
          max by (gabion_cluster) (gabion_volumes{kind="volume", health="blocked"}) > 0
          or count by (gabion_cluster) (
            sum without (state) (gabion_volume_requests{state=~"blocked|space"}) > 0
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: I/O is blocked.
          description: "Volumes whose I/O cannot proceed: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#volumes-blocked

      # A busy volume's oldest request waits for one thing after another, hence the 2 minutes.
      - alert: GabionVolumesSlow
        expr: |
          count by (gabion_cluster, waits_for, server) (
            max by (gabion_cluster, waits_for, server, volume_id) (max_over_time(gabion_volume_wait_seconds[2m]))
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests wait long.
          description: >-
            Volumes whose requests wait for 5 s or more: {{ $value }}. They wait for:
            {{ $labels.waits_for }}{{ with $labels.server }}, on server {{ . }}{{ end }}.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#volumes-slow

      - alert: GabionVolumesDamaged
        expr: count by (gabion_cluster) (gabion_volume_damaged == 1)
        labels: {severity: critical}
        annotations:
          summary: Data is damaged, and Gabion cannot repair it.
          description: "Volumes and snapshots with lost or conflicting blocks: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#volumes-damaged

      # The epoch rises with a new primary, which is usually another instance. A revert raises it too.
      - alert: GabionUnflushedWritesLost
        expr: |
          count by (gabion_cluster) (
            max by (gabion_cluster, volume_id) (gabion_volume_cache_epoch)
            > min by (gabion_cluster, volume_id) (min_over_time(gabion_volume_cache_epoch[1h]))
            unless on (gabion_cluster, volume_id)
            time() - max_over_time(gabion_volume_last_revert_timestamp_seconds[1h]) < 2 * 3600
          )
        labels: {severity: critical}
        annotations:
          summary: Unflushed writes may be lost, so clients must reconnect.
          description: "Volumes whose cache epoch rose in the last hour: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#unflushed-writes-lost

      - alert: GabionDevicesDisconnected
        expr: |
          count by (gabion_cluster, instance) (gabion_device_health > 0)
          unless on (gabion_cluster) gabion_volumes{kind="volume", health="blocked"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A node's block devices have no server.
          description: "Devices on {{ $labels.instance }} whose I/O waits or fails: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#devices-disconnected

      # Volumes whose moves are queued count as degraded. GabionMovesStuck covers a stall.
      - alert: GabionVolumesDegraded
        expr: |
          sum by (gabion_cluster) (gabion_volumes{health="degraded"}) > 0
          unless on (gabion_cluster) gabion_rebalance_moves{state="running"} > 0
          unless on (gabion_cluster) (gabion_server_up == 0 or gabion_disk_online == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Volumes lack a replica, although all servers and disks are up.
          description: "Degraded volumes and snapshots: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#volumes-degraded

      # Resyncs take turns, so the progress of any of them counts. Rebuilds have the next rule.
      - alert: GabionResyncStuck
        expr: |
          sum by (gabion_cluster) (gabion_volumes{health="resyncing"}) > 0
          unless on (gabion_cluster) changes(gabion_volumes{health="resyncing"}[10m]) > 0
          unless on (gabion_cluster) changes(gabion_volume_catchup_bytes[10m]) > 0
          unless on (gabion_cluster) gabion_rebalance_moves{state="running"} > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: No resync makes progress.
          description: "Volumes and snapshots that wait for one: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#resync-stuck

      - alert: GabionMovesStuck
        expr: |
          max by (gabion_cluster) (gabion_rebalance_moves{state="running"}) > 0
          unless on (gabion_cluster) changes(gabion_rebalance_left_bytes[10m]) > 0
          unless on (gabion_cluster) rate(gabion_volume_copied_bytes_total[10m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: A rebuild, a drain or another move makes no progress.
          description: "Running moves: {{ $value }}. None of them copies data."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#moves-stuck

      - alert: GabionMovesBlocked
        expr: |
          max by (gabion_cluster) (gabion_rebalance_moves{state="blocked"}) > 0
          unless on (gabion_cluster) (gabion_server_up == 0 or gabion_disk_online == 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A rebuild, a drain or another necessary move cannot start.
          description: "Blocked moves: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#moves-blocked

  - name: gabion-schedules
    rules:
      - alert: GabionNotRestorable
        expr: count by (gabion_cluster) (gabion_volume_restorable == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Volumes cannot be restored from their last backup.
          description: "Volumes that have no backup, or whose last one is missing or damaged, or cannot be checked: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#not-restorable

      - alert: GabionBackupOverdue
        expr: count by (gabion_cluster) (gabion_volume_backup_overdue == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups have missed their deadline.
          description: "Volumes with an overdue backup: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#backup-overdue

      - alert: GabionBackupFailing
        expr: |
          count by (gabion_cluster) (gabion_volume_backup_failing == 1)
          unless on (gabion_cluster) gabion_volume_backup_overdue == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups keep failing.
          description: "Volumes whose last attempt failed: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#backup-failing

      - alert: GabionStandbyFailing
        expr: count by (gabion_cluster) (gabion_volume_standby_failing == 1)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Standbys do not get the newest data.
          description: "Standbys that fail, or whose source may be replaced: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#standby-failing

      - alert: GabionSnapshotOverdue
        expr: count by (gabion_cluster) (gabion_volume_snapshot_overdue == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Scheduled snapshots have missed their deadline.
          description: "Volumes with an overdue snapshot: {{ $value }}."
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#snapshot-overdue

      - alert: GabionScrubOverdue
        expr: max by (gabion_cluster) (gabion_scrubs_overdue) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Scrubs do not keep up.
          description: >-
            Volumes and snapshots without a scrub for twice --scrub-interval: {{ $value }}.
          runbook_url: https://github.com/gabion-storage/gabion/blob/main/docs/troubleshooting.md#scrub-overdue
