# Prometheus alert rules for Quorate. They assume that the scrape job is named `quorate`.
# See docs/operations/monitoring.md.
groups:
  - name: quorate
    rules:
      # These two need no series from a node, so they fire when none is left to report a problem.
      # The labels tell several clusters apart: set `cluster` on their targets, unless each has a
      # Kubernetes Service.
      - alert: QuorateDown
        expr: avg by (job, cluster, namespace, service) (up{job="quorate"}) < 0.5
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the nodes answer. Check that they run, and that their certificates and the token of Prometheus are valid."
      - alert: QuorateAbsent
        expr: absent(up{job="quorate"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus knows no node. Either all are gone, or the job `quorate` is misconfigured."
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer."
      # These two cover every condition that `quorate status` lists. Nodes share their conditions,
      # so there is one alert for each cluster and code.
      - alert: QuorateCritical
        expr: max without (instance) (quorate_conditions{severity="critical"}) > 0
        for: 30s
        annotations:
          summary: "Requests fail or data is at risk: {{ $labels.code }}. `quorate status` gives the next step."
      - alert: QuorateWarning
        expr: max without (instance) (quorate_conditions{severity="warning"}) > 0
        for: 5m
        annotations:
          summary: "The cluster is degraded: {{ $labels.code }}. `quorate status` gives the next step."
      - alert: QuorateFrequentElections
        # Each shard elects an owner, so the threshold is per local copy.
        expr: increase(quorate_owner_elections_total[15m]) > 5 * clamp_min(quorate_copies, 1)
        labels: { severity: warning }
        annotations:
          summary: "Shard owners change often, as seen by {{ $labels.instance }}. Check the network and CPU load."
      - alert: QuorateReplicationLag
        expr: quorate_database_replication_lag_entries > 10000 or quorate_database_apply_lag_entries > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A copy of {{ $labels.database }} is {{ $value }} entries behind."
      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.99, rate(quorate_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One in a hundred log syncs on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more."
      - alert: QuorateRequestsFailing
        expr: sum without (code) (rate(quorate_request_errors_total{code=~"NO_QUORUM|NO_OWNER|TIMED_OUT|UNAVAILABLE|OUTCOME_UNKNOWN|BUSY"}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests to {{ $labels.instance }} fail for reasons other than their SQL."
      - alert: QuorateDiskAlmostFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free."
      - alert: QuorateBackupBehind
        expr: quorate_backup_lag_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup is behind. Run `quorate status` on {{ $labels.instance }}."
      - alert: QuorateBackupMissing
        expr: quorate_backup_pending_shards > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards have no continuous backup, as seen by {{ $labels.instance }}."
