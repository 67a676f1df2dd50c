# Needs Prometheus 2.42 or later. Each cluster is one job whose name starts with "annulus".
# Ring alerts use only the leader's series and drop its instance label, so that a new leader continues the same alert.
groups:
  - name: annulus-control-plane
    rules:
      - alert: AnnulusNoLeader
        # The range keeps the alert active when every server is down.
        expr: group by (job) (last_over_time(annulus_leads[1d])) unless on (job) annulus_leader
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no leader
          runbook: docs/operations/alerts.md#annulusnoleader

      - alert: AnnulusNotInitialized
        expr: max by (job) (annulus_initialized and on (job, instance) annulus_leads == 1) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The initialization of cluster {{ $labels.job }} has not finished
          runbook: docs/operations/alerts.md#annulusnotinitialized

      - alert: AnnulusClustersDiffer
        expr: count by (job) (group by (job, cluster_id) (annulus_initialized == 1)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The servers of job {{ $labels.job }} belong to different clusters
          runbook: docs/operations/alerts.md#annulusclustersdiffer

      - alert: AnnulusServerMissing
        expr: sum by (job) (annulus_has_leader) > 0 < max by (job) (annulus_voters and annulus_has_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} has fewer working servers than voters
          runbook: docs/operations/alerts.md#annulusservermissing

      - alert: AnnulusFrequentElections
        expr: max by (job) (increase(annulus_elections_total[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} had more than 5 elections in 15 minutes
          runbook: docs/operations/alerts.md#annulusfrequentelections

      - alert: AnnulusSlowCommits
        expr: histogram_quantile(0.99, rate(annulus_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Raft commits on {{ $labels.instance }} take over 500 ms at p99
          runbook: docs/operations/alerts.md#annulusslowcommits

      - alert: AnnulusSlowFsync
        expr: histogram_quantile(0.99, rate(annulus_log_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Raft log syncs on {{ $labels.instance }} take over 250 ms at p99
          runbook: docs/operations/alerts.md#annulusslowfsync

      - alert: AnnulusServerDiverged
        expr: annulus_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: Server {{ $labels.instance }} has diverged
          runbook: docs/operations/alerts.md#annulusserverdiverged

      - alert: AnnulusSnapshotFork
        expr: increase(annulus_forks_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A watcher of {{ $labels.instance }} holds a conflicting snapshot
          runbook: docs/operations/alerts.md#annulussnapshotfork

  - name: annulus-rings
    rules:
      # These two cover every condition that the leader judges, also those that have their own alert below.
      - alert: AnnulusRingCritical
        expr: max by (job, ring, code) (annulus_condition_severity) == 3
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Ring {{ $labels.ring }} has the critical condition {{ $labels.code }}
          runbook: docs/operations/alerts.md#annulusringcritical

      - alert: AnnulusRingWarning
        expr: max by (job, ring, code) (annulus_condition_severity) == 2
        for: 5m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Ring {{ $labels.ring }} has the warning {{ $labels.code }}
          runbook: docs/operations/alerts.md#annulusringwarning

      - alert: AnnulusNodeAutoRemoved
        # The condition is only a notice, because the ring is healthy again.
        expr: max by (job, ring) (annulus_conditions{code="node_auto_removed"}) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node of ring {{ $labels.ring }} was removed automatically
          runbook: docs/operations/alerts.md#annulusnodeautoremoved

      - alert: AnnulusNodeDown
        # The ring's --down-after time is the delay.
        expr: max by (job, ring, node, zone) (annulus_member_up unless annulus_member_maintenance == 1) == 0
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of ring {{ $labels.ring }} is down
          runbook: docs/operations/alerts.md#annulusnodedown

      - alert: AnnulusNodeDiskLow
        # The reserve alone would be a late warning on a large disk.
        expr: |
          max by (job, ring, node) (
            annulus_member_disk_free_bytes < annulus_member_disk_reserve_bytes
            or
            annulus_member_disk_free_bytes < annulus_member_stored_bytes / 5
          )
        for: 5m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of ring {{ $labels.ring }} is low on disk space
          runbook: docs/operations/alerts.md#annulusnodedisklow

      - alert: AnnulusNodeDiskFull
        expr: max by (job, ring, node) (annulus_member_disk_full) == 1
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} of ring {{ $labels.ring }} has a full disk
          runbook: docs/operations/alerts.md#annulusnodediskfull

      - alert: AnnulusDataLoss
        # The node's own metric covers older releases, and a cluster without a leader.
        expr: |
          max by (job, ring, node) (annulus_member_data_loss) == 1
          or on (job) annulus_agent_unrepairable_ranges > 0
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} may have lost acknowledged writes
          runbook: docs/operations/alerts.md#annulusdataloss

      - alert: AnnulusReplicaLost
        expr: max by (job, ring) (annulus_conditions{code="replica_lost"}) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: A node of ring {{ $labels.ring }} has lost replicas
          runbook: docs/operations/alerts.md#annulusreplicalost

      - alert: AnnulusStoreBusy
        expr: max by (job, ring) (annulus_conditions{code="store_busy"}) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: A script blocks a Redis server of ring {{ $labels.ring }}
          runbook: docs/operations/alerts.md#annulusstorebusy

      - alert: AnnulusRangesUnavailable
        expr: max by (job, ring) (annulus_unavailable_ranges and on (job, instance) annulus_leads == 1) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Ring {{ $labels.ring }} has slots that cannot accept writes
          runbook: docs/operations/alerts.md#annulusrangesunavailable

      - alert: AnnulusRangesDegraded
        expr: max by (job, ring) (annulus_degraded_ranges and on (job, instance) annulus_leads == 1) > 0
        for: 30m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Ring {{ $labels.ring }} has had replicas down for 30 minutes
          runbook: docs/operations/alerts.md#annulusrangesdegraded

      - alert: AnnulusRangesUnderReplicated
        # A ring has no members until it is bootstrapped.
        expr: |
          max by (job, ring) (annulus_under_replicated_ranges and on (job, instance) annulus_leads == 1) > 0
          and on (job, ring) annulus_member_up
        for: 15m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Ring {{ $labels.ring }} has slots with too few replicas
          runbook: docs/operations/alerts.md#annulusrangesunderreplicated

      - alert: AnnulusRingFrozen
        expr: max by (job, ring) (annulus_ring_recovering and on (job, instance) annulus_leads == 1) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Ring {{ $labels.ring }} is frozen until it is recovered
          runbook: docs/operations/alerts.md#annulusringfrozen

      - alert: AnnulusMigrationStalled
        expr: max by (job, ring) (annulus_migration_idle_seconds unless annulus_ring_paused == 1) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A change of ring {{ $labels.ring }} has made no progress for 15 minutes
          runbook: docs/operations/alerts.md#annulusmigrationstalled

      - alert: AnnulusNodeLagging
        expr: max by (job, ring, node) (annulus_member_epoch_lag) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} of ring {{ $labels.ring }} has not adopted the latest epoch
          runbook: docs/operations/alerts.md#annulusnodelagging

  - name: annulus-moves
    rules:
      - alert: AnnulusSlotsFenced
        expr: max by (job, ring) (annulus_fenced_seconds) > 15
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: Ring {{ $labels.ring }} has slots that stay fenced
          runbook: docs/operations/alerts.md#annulusslotsfenced

      - alert: AnnulusOwnerUnreachable
        expr: max by (job, ring, node) (annulus_mover_store_reachable) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store of {{ $labels.node }} in ring {{ $labels.ring }} is unreachable
          runbook: docs/operations/alerts.md#annulusownerunreachable

      - alert: AnnulusStoreDiverged
        expr: max by (job, ring) (annulus_conditions{code="store_diverged"}) > 0
        for: 1m
        keep_firing_for: 1m
        labels: {severity: critical}
        annotations:
          summary: A store of ring {{ $labels.ring }} contradicts the map
          runbook: docs/operations/alerts.md#annulusstorediverged

      - alert: AnnulusMoverMissing
        expr: max by (job, ring) (annulus_waiting_tasks and annulus_movers == 0) > 0
        for: 2m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: Ring {{ $labels.ring }} has tasks and no mover
          runbook: docs/operations/alerts.md#annulusmovermissing

      - alert: AnnulusMoveFailing
        expr: max by (job, ring) (annulus_failing_moves) > 0
        for: 5m
        keep_firing_for: 1m
        labels: {severity: warning}
        annotations:
          summary: A move of ring {{ $labels.ring }} keeps failing
          runbook: docs/operations/alerts.md#annulusmovefailing

  - name: annulus-load
    rules:
      - alert: AnnulusLoadSkewed
        expr: |
          max by (job, ring, resource) (
            annulus_load_max_over_mean{resource="bytes"} and on (job, ring) annulus_member_stored_bytes > 1e9
            or
            annulus_load_max_over_mean{resource="requests"} and on (job, ring) annulus_member_requests_per_second > 100
          ) > 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A node of ring {{ $labels.ring }} has over twice the mean {{ $labels.resource }}
          runbook: docs/operations/alerts.md#annulusloadskewed

      - alert: AnnulusHotRange
        expr: |
          max by (job, ring, node) (
            (annulus_member_hottest_range_requests_per_second > 100) / annulus_member_requests_per_second
          ) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: One slot gets most requests of node {{ $labels.node }} in ring {{ $labels.ring }}
          runbook: docs/operations/alerts.md#annulushotrange

  - name: annulus-clients
    rules:
      - alert: AnnulusGatewayCannotServe
        expr: annulus_gateway_usable_servers == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Gateway {{ $labels.instance }} can use no server of ring {{ $labels.ring }}
          runbook: docs/operations/alerts.md#annulusgatewaycannotserve

      - alert: AnnulusGatewayServersFailing
        expr: annulus_gateway_failing_servers > 0 and annulus_gateway_usable_servers > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Servers of ring {{ $labels.ring }} fail the probes of gateway {{ $labels.instance }}
          runbook: docs/operations/alerts.md#annulusgatewayserversfailing

      - alert: AnnulusWatchersLagging
        expr: sum by (job, ring) (annulus_lagging_watchers) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Watchers of ring {{ $labels.ring }} have not adopted the latest epoch
          runbook: docs/operations/alerts.md#annuluswatcherslagging

      - alert: AnnulusSnapshotStale
        expr: annulus_client_snapshot_age_seconds > 60 or annulus_agent_snapshot_age_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The snapshot of {{ $labels.instance }} has not been confirmed for over a minute
          runbook: docs/operations/alerts.md#annulussnapshotstale

      - alert: AnnulusStaleRequests
        expr: (rate(annulus_agent_stale_epoch_requests_total[5m]) > 1) > 0.1 * rate(annulus_agent_requests_total[5m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Over 10% of the requests to {{ $labels.instance }} carry an old epoch
          runbook: docs/operations/alerts.md#annulusstalerequests

  - name: annulus-processes
    rules:
      - alert: AnnulusTargetDown
        expr: up{job=~"annulus.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          runbook: docs/operations/alerts.md#annulustargetdown

      # In both rules, the fixed period covers releases that export no deadline.
      - alert: AnnulusCertificateExpiring
        expr: |
          (annulus_tls_certificate_renew_by_timestamp_seconds
            or annulus_tls_certificate_expiry_timestamp_seconds - 14 * 86400) < time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} is overdue for renewal
          runbook: docs/operations/alerts.md#annuluscertificateexpiring

      - alert: AnnulusCaExpiring
        expr: |
          min by (job) (annulus_tls_ca_renew_by_timestamp_seconds
            or annulus_tls_ca_expiry_timestamp_seconds - 30 * 86400) < time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A CA certificate of cluster {{ $labels.job }} is overdue for replacement
          runbook: docs/operations/alerts.md#annuluscaexpiring

      - alert: AnnulusPasswordReloadFailed
        expr: annulus_gateway_password_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The password file of gateway {{ $labels.instance }} is unusable
          runbook: docs/operations/alerts.md#annuluspasswordreloadfailed

      - alert: AnnulusCertificateExpired
        expr: annulus_tls_certificate_expiry_timestamp_seconds < time()
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} has expired
          runbook: docs/operations/alerts.md#annuluscertificateexpired

      - alert: AnnulusCaExpired
        expr: min by (job) (annulus_tls_ca_expiry_timestamp_seconds) < time()
        labels: {severity: critical}
        annotations:
          summary: A CA certificate of cluster {{ $labels.job }} has expired
          runbook: docs/operations/alerts.md#annuluscaexpired

      - alert: AnnulusTlsReloadFailed
        expr: annulus_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The TLS files of {{ $labels.instance }} are unusable
          runbook: docs/operations/alerts.md#annulustlsreloadfailed
