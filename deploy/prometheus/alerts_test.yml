# Run with: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: AnnulusNoLeader fires when every server is gone, but not when only the leader cannot be scraped
    interval: 1m
    input_series:
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '1 stale'}
      - {series: 'annulus_leader{job="annulus", instance="s1"}', values: '1 stale'}
      - {series: 'annulus_leads{job="annulus-b", instance="s2"}', values: '0x9'}
      - {series: 'annulus_leader{job="annulus-b", instance="s2"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusNoLeader, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus}
            exp_annotations:
              summary: Cluster annulus has no leader
              runbook: docs/operations/alerts.md#annulusnoleader

  - name: AnnulusServerMissing fires for a partitioned server
    interval: 1m
    input_series:
      - {series: 'annulus_voters{job="annulus", instance="s1"}', values: '3x9'}
      - {series: 'annulus_has_leader{job="annulus", instance="s1"}', values: '1x9'}
      - {series: 'annulus_has_leader{job="annulus", instance="s2"}', values: '1x9'}
      - {series: 'annulus_has_leader{job="annulus", instance="s3"}', values: '1 0x8'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusServerMissing, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusServerMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus}
            exp_annotations:
              summary: Cluster annulus has fewer working servers than voters
              runbook: docs/operations/alerts.md#annulusservermissing

  - name: AnnulusFrequentElections ignores a rolling restart
    interval: 1m
    input_series:
      - {series: 'annulus_elections_total{job="annulus", instance="s1"}', values: '0x19 8x10'}
      - {series: 'annulus_elections_total{job="annulus-b", instance="s1"}', values: '7x17 8 0 1 2x9'}
    alert_rule_test:
      - {eval_time: 24m, alertname: AnnulusFrequentElections, exp_alerts: []}
      - eval_time: 25m
        alertname: AnnulusFrequentElections
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus}
            exp_annotations:
              summary: Cluster annulus had more than 5 elections in 15 minutes
              runbook: docs/operations/alerts.md#annulusfrequentelections

  - name: AnnulusSlowCommits follows the tail
    interval: 1m
    input_series:
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="slow", le="0.064"}', values: '0+90x20'}
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="slow", le="2.048"}', values: '0+100x20'}
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="slow", le="+Inf"}', values: '0+100x20'}
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="fast", le="0.064"}', values: '0+100x20'}
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="fast", le="2.048"}', values: '0+100x20'}
      - {series: 'annulus_commit_duration_seconds_bucket{job="annulus", instance="fast", le="+Inf"}', values: '0+100x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: AnnulusSlowCommits, exp_alerts: []}
      - eval_time: 11m
        alertname: AnnulusSlowCommits
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: slow}
            exp_annotations:
              summary: Raft commits on slow take over 500 ms at p99
              runbook: docs/operations/alerts.md#annulusslowcommits

  - name: AnnulusSlowFsync follows the tail
    interval: 1m
    input_series:
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="slow", le="0.064"}', values: '0+90x20'}
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="slow", le="2.048"}', values: '0+100x20'}
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="slow", le="+Inf"}', values: '0+100x20'}
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="fast", le="0.064"}', values: '0+100x20'}
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="fast", le="2.048"}', values: '0+100x20'}
      - {series: 'annulus_log_fsync_duration_seconds_bucket{job="annulus", instance="fast", le="+Inf"}', values: '0+100x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: AnnulusSlowFsync, exp_alerts: []}
      - eval_time: 11m
        alertname: AnnulusSlowFsync
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: slow}
            exp_annotations:
              summary: Raft log syncs on slow take over 250 ms at p99
              runbook: docs/operations/alerts.md#annulusslowfsync

  - name: AnnulusServerDiverged fires at once
    interval: 1m
    input_series:
      - {series: 'annulus_diverged{job="annulus", instance="s1"}', values: '0 1'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusServerDiverged, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusServerDiverged
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, instance: s1}
            exp_annotations:
              summary: Server s1 has diverged
              runbook: docs/operations/alerts.md#annulusserverdiverged

  - name: AnnulusSnapshotFork ignores old conflicts
    interval: 1m
    input_series:
      - {series: 'annulus_forks_total{job="annulus", instance="s1"}', values: '0x4 1'}
      - {series: 'annulus_forks_total{job="annulus", instance="s2"}', values: '3x5'}
    alert_rule_test:
      - {eval_time: 4m, alertname: AnnulusSnapshotFork, exp_alerts: []}
      - eval_time: 5m
        alertname: AnnulusSnapshotFork
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, instance: s1}
            exp_annotations:
              summary: A watcher of s1 holds a conflicting snapshot
              runbook: docs/operations/alerts.md#annulussnapshotfork

  - name: AnnulusNodeDown ignores maintenance, outlasts an election and resolves
    interval: 1m
    input_series:
      - {series: 'annulus_member_up{job="annulus", instance="s1", ring="users", node="n1", zone="a"}', values: '1 0 stale'}
      - {series: 'annulus_member_up{job="annulus", instance="s2", ring="users", node="n1", zone="a"}', values: '_ _ _ 0 1x5'}
      - {series: 'annulus_member_up{job="annulus", instance="s1", ring="users", node="n2", zone="b"}', values: '0x9'}
      - {series: 'annulus_member_maintenance{job="annulus", instance="s1", ring="users", node="n2", zone="b"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusNodeDown, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n1, zone: a}
            exp_annotations:
              summary: Node n1 of ring users is down
              runbook: docs/operations/alerts.md#annulusnodedown
      - eval_time: 2m
        alertname: AnnulusNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n1, zone: a}
            exp_annotations:
              summary: Node n1 of ring users is down
              runbook: docs/operations/alerts.md#annulusnodedown
      - {eval_time: 6m, alertname: AnnulusNodeDown, exp_alerts: []}

  - name: AnnulusNodeDiskLow fires below the reserve or a fifth of the stored bytes
    interval: 1m
    input_series:
      - {series: 'annulus_member_disk_free_bytes{job="annulus", instance="s1", ring="users", node="n1", zone="a"}', values: '50x9'}
      - {series: 'annulus_member_disk_reserve_bytes{job="annulus", instance="s1", ring="users", node="n1", zone="a"}', values: '100x9'}
      - {series: 'annulus_member_stored_bytes{job="annulus", instance="s1", ring="users", node="n1", zone="a"}', values: '0x9'}
      - {series: 'annulus_member_disk_free_bytes{job="annulus", instance="s1", ring="users", node="n2", zone="a"}', values: '500x9'}
      - {series: 'annulus_member_disk_reserve_bytes{job="annulus", instance="s1", ring="users", node="n2", zone="a"}', values: '100x9'}
      - {series: 'annulus_member_stored_bytes{job="annulus", instance="s1", ring="users", node="n2", zone="a"}', values: '5000x9'}
      - {series: 'annulus_member_disk_free_bytes{job="annulus", instance="s1", ring="users", node="n3", zone="a"}', values: '500x9'}
      - {series: 'annulus_member_disk_reserve_bytes{job="annulus", instance="s1", ring="users", node="n3", zone="a"}', values: '100x9'}
      - {series: 'annulus_member_stored_bytes{job="annulus", instance="s1", ring="users", node="n3", zone="a"}', values: '1000x9'}
    alert_rule_test:
      - {eval_time: 4m, alertname: AnnulusNodeDiskLow, exp_alerts: []}
      - eval_time: 5m
        alertname: AnnulusNodeDiskLow
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n1}
            exp_annotations:
              summary: Node n1 of ring users is low on disk space
              runbook: docs/operations/alerts.md#annulusnodedisklow
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n2}
            exp_annotations:
              summary: Node n2 of ring users is low on disk space
              runbook: docs/operations/alerts.md#annulusnodedisklow

  - name: AnnulusNodeDiskFull fires at once and resolves
    interval: 1m
    input_series:
      - {series: 'annulus_member_disk_full{job="annulus", instance="s1", ring="users", node="n1", zone="a"}', values: '0 1 0x5'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusNodeDiskFull, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusNodeDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users, node: n1}
            exp_annotations:
              summary: Node n1 of ring users has a full disk
              runbook: docs/operations/alerts.md#annulusnodediskfull
      - {eval_time: 5m, alertname: AnnulusNodeDiskFull, exp_alerts: []}

  - name: AnnulusRangesUnavailable ignores a follower's outdated state
    interval: 1m
    input_series:
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '1x60'}
      - {series: 'annulus_leads{job="annulus", instance="s2"}', values: '0x60'}
      - {series: 'annulus_unavailable_ranges{job="annulus", instance="s1", ring="users"}', values: '0 1x59'}
      - {series: 'annulus_unavailable_ranges{job="annulus", instance="s1", ring="healthy"}', values: '0x60'}
      - {series: 'annulus_unavailable_ranges{job="annulus", instance="s2", ring="healthy"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusRangesUnavailable, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusRangesUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users}
            exp_annotations:
              summary: Ring users has slots that cannot accept writes
              runbook: docs/operations/alerts.md#annulusrangesunavailable

  - name: AnnulusRangesDegraded ignores a follower's outdated state
    interval: 1m
    input_series:
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '1x60'}
      - {series: 'annulus_leads{job="annulus", instance="s2"}', values: '0x60'}
      - {series: 'annulus_degraded_ranges{job="annulus", instance="s1", ring="users"}', values: '0 1x59'}
      - {series: 'annulus_degraded_ranges{job="annulus", instance="s1", ring="healthy"}', values: '0x60'}
      - {series: 'annulus_degraded_ranges{job="annulus", instance="s2", ring="healthy"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 30m, alertname: AnnulusRangesDegraded, exp_alerts: []}
      - eval_time: 31m
        alertname: AnnulusRangesDegraded
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users}
            exp_annotations:
              summary: Ring users has had replicas down for 30 minutes
              runbook: docs/operations/alerts.md#annulusrangesdegraded

  - name: AnnulusRangesUnderReplicated ignores a follower's outdated state and a new ring
    interval: 1m
    input_series:
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '1x60'}
      - {series: 'annulus_leads{job="annulus", instance="s2"}', values: '0x60'}
      - {series: 'annulus_under_replicated_ranges{job="annulus", instance="s1", ring="users"}', values: '0 1x59'}
      - {series: 'annulus_under_replicated_ranges{job="annulus", instance="s1", ring="healthy"}', values: '0x60'}
      - {series: 'annulus_under_replicated_ranges{job="annulus", instance="s2", ring="healthy"}', values: '1x60'}
      - {series: 'annulus_under_replicated_ranges{job="annulus", instance="s1", ring="new"}', values: '32x60'}
      - {series: 'annulus_member_up{job="annulus", ring="users"}', values: '1x60'}
      - {series: 'annulus_member_up{job="annulus", ring="healthy"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: AnnulusRangesUnderReplicated, exp_alerts: []}
      - eval_time: 16m
        alertname: AnnulusRangesUnderReplicated
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users}
            exp_annotations:
              summary: Ring users has slots with too few replicas
              runbook: docs/operations/alerts.md#annulusrangesunderreplicated

  - name: AnnulusRingFrozen ignores a follower's outdated state
    interval: 1m
    input_series:
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '1x60'}
      - {series: 'annulus_leads{job="annulus", instance="s2"}', values: '0x60'}
      - {series: 'annulus_ring_recovering{job="annulus", instance="s1", ring="users"}', values: '0 1x59'}
      - {series: 'annulus_ring_recovering{job="annulus", instance="s1", ring="healthy"}', values: '0x60'}
      - {series: 'annulus_ring_recovering{job="annulus", instance="s2", ring="healthy"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusRingFrozen, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusRingFrozen
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users}
            exp_annotations:
              summary: Ring users is frozen until it is recovered
              runbook: docs/operations/alerts.md#annulusringfrozen

  - name: AnnulusMigrationStalled ignores a paused ring
    interval: 1m
    input_series:
      - {series: 'annulus_migration_idle_seconds{job="annulus", ring="users"}', values: '0+60x20'}
      - {series: 'annulus_migration_idle_seconds{job="annulus", ring="paused"}', values: '0+60x20'}
      - {series: 'annulus_ring_paused{job="annulus", ring="paused"}', values: '1x20'}
      - {series: 'annulus_ring_paused{job="annulus", ring="users"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 15m, alertname: AnnulusMigrationStalled, exp_alerts: []}
      - eval_time: 16m
        alertname: AnnulusMigrationStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users}
            exp_annotations:
              summary: A change of ring users has made no progress for 15 minutes
              runbook: docs/operations/alerts.md#annulusmigrationstalled

  - name: AnnulusNodeLagging ignores brief lag
    interval: 1m
    input_series:
      - {series: 'annulus_member_epoch_lag{job="annulus", ring="users", node="n1"}', values: '0 2x9'}
      - {series: 'annulus_member_epoch_lag{job="annulus", ring="users", node="n2"}', values: '1 1 0 1 1 0 1'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusNodeLagging, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusNodeLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n1}
            exp_annotations:
              summary: Node n1 of ring users has not adopted the latest epoch
              runbook: docs/operations/alerts.md#annulusnodelagging

  - name: AnnulusLoadSkewed ignores a nearly idle ring
    interval: 1m
    input_series:
      - {series: 'annulus_load_max_over_mean{job="annulus", ring="users", resource="bytes"}', values: '1 3x40'}
      - {series: 'annulus_load_max_over_mean{job="annulus", ring="users", resource="requests"}', values: '1 3x40'}
      - {series: 'annulus_load_max_over_mean{job="annulus", ring="files", resource="bytes"}', values: '1 3x40'}
      - {series: 'annulus_load_max_over_mean{job="annulus", ring="files", resource="requests"}', values: '1 3x40'}
      - {series: 'annulus_member_stored_bytes{job="annulus", ring="users"}', values: '1000x40'}
      - {series: 'annulus_member_requests_per_second{job="annulus", ring="users"}', values: '500x40'}
      - {series: 'annulus_member_stored_bytes{job="annulus", ring="files"}', values: '5000000000x40'}
      - {series: 'annulus_member_requests_per_second{job="annulus", ring="files"}', values: '2x40'}
    alert_rule_test:
      - {eval_time: 30m, alertname: AnnulusLoadSkewed, exp_alerts: []}
      - eval_time: 31m
        alertname: AnnulusLoadSkewed
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, resource: requests}
            exp_annotations:
              summary: A node of ring users has over twice the mean requests
              runbook: docs/operations/alerts.md#annulusloadskewed
          - exp_labels: {severity: warning, job: annulus, ring: files, resource: bytes}
            exp_annotations:
              summary: A node of ring files has over twice the mean bytes
              runbook: docs/operations/alerts.md#annulusloadskewed

  - name: AnnulusHotRange needs a high rate and a high share
    interval: 1m
    input_series:
      - {series: 'annulus_member_hottest_range_requests_per_second{job="annulus", ring="users", node="n1"}', values: '800x20'}
      - {series: 'annulus_member_requests_per_second{job="annulus", ring="users", node="n1"}', values: '1000x20'}
      - {series: 'annulus_member_hottest_range_requests_per_second{job="annulus", ring="users", node="n2"}', values: '8x20'}
      - {series: 'annulus_member_requests_per_second{job="annulus", ring="users", node="n2"}', values: '10x20'}
      - {series: 'annulus_member_hottest_range_requests_per_second{job="annulus", ring="users", node="n3"}', values: '800x20'}
      - {series: 'annulus_member_requests_per_second{job="annulus", ring="users", node="n3"}', values: '9000x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: AnnulusHotRange, exp_alerts: []}
      - eval_time: 15m
        alertname: AnnulusHotRange
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users, node: n1}
            exp_annotations:
              summary: One slot gets most requests of node n1 in ring users
              runbook: docs/operations/alerts.md#annulushotrange

  - name: AnnulusWatchersLagging covers the watchers of every server
    interval: 1m
    input_series:
      - {series: 'annulus_lagging_watchers{job="annulus", instance="s1", ring="users"}', values: '0x20'}
      - {series: 'annulus_lagging_watchers{job="annulus", instance="s2", ring="users"}', values: '0 4x19'}
    alert_rule_test:
      - {eval_time: 10m, alertname: AnnulusWatchersLagging, exp_alerts: []}
      - eval_time: 11m
        alertname: AnnulusWatchersLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: users}
            exp_annotations:
              summary: Watchers of ring users have not adopted the latest epoch
              runbook: docs/operations/alerts.md#annuluswatcherslagging

  - name: AnnulusSnapshotStale covers clients and nodes
    interval: 1m
    input_series:
      - {series: 'annulus_client_snapshot_age_seconds{job="annulus", instance="relay", ring="users"}', values: '5+60x5'}
      - {series: 'annulus_agent_snapshot_age_seconds{job="annulus", instance="n1"}', values: '5+60x5'}
      - {series: 'annulus_agent_snapshot_age_seconds{job="annulus", instance="n2"}', values: '1x5'}
    alert_rule_test:
      - {eval_time: 2m, alertname: AnnulusSnapshotStale, exp_alerts: []}
      - eval_time: 3m
        alertname: AnnulusSnapshotStale
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: relay, ring: users}
            exp_annotations:
              summary: The snapshot of relay has not been confirmed for over a minute
              runbook: docs/operations/alerts.md#annulussnapshotstale
          - exp_labels: {severity: warning, job: annulus, instance: n1}
            exp_annotations:
              summary: The snapshot of n1 has not been confirmed for over a minute
              runbook: docs/operations/alerts.md#annulussnapshotstale

  - name: AnnulusStaleRequests ignores a small share
    interval: 1m
    input_series:
      - {series: 'annulus_agent_stale_epoch_requests_total{job="annulus", instance="n1"}', values: '0+600x20'}
      - {series: 'annulus_agent_requests_total{job="annulus", instance="n1"}', values: '0+1200x20'}
      - {series: 'annulus_agent_stale_epoch_requests_total{job="annulus", instance="n2"}', values: '0+600x20'}
      - {series: 'annulus_agent_requests_total{job="annulus", instance="n2"}', values: '0+60000x20'}
    alert_rule_test:
      - {eval_time: 15m, alertname: AnnulusStaleRequests, exp_alerts: []}
      - eval_time: 16m
        alertname: AnnulusStaleRequests
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: n1}
            exp_annotations:
              summary: Over 10% of the requests to n1 carry an old epoch
              runbook: docs/operations/alerts.md#annulusstalerequests

  - name: AnnulusTargetDown ignores other services
    interval: 1m
    input_series:
      - {series: 'up{job="annulus", instance="n1"}', values: '1 0x9'}
      - {series: 'up{job="other", instance="web"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusTargetDown, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusTargetDown
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: n1}
            exp_annotations:
              summary: Prometheus cannot scrape n1
              runbook: docs/operations/alerts.md#annulustargetdown

  - name: AnnulusCertificateExpiring starts 14 days ahead without a deadline
    interval: 1m
    input_series:
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '1209630x9'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusCertificateExpiring, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: s1}
            exp_annotations:
              summary: The certificate of s1 is overdue for renewal
              runbook: docs/operations/alerts.md#annuluscertificateexpiring

  - name: AnnulusCaExpiring starts 30 days ahead without a deadline
    interval: 1m
    input_series:
      - {series: 'annulus_tls_ca_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '2592030x9'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusCaExpiring, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusCaExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus}
            exp_annotations:
              summary: A CA certificate of cluster annulus is overdue for replacement
              runbook: docs/operations/alerts.md#annuluscaexpiring

  - name: AnnulusCertificateExpiring fires for a one-hour certificate only if its renewal stalls
    interval: 1m
    input_series:
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '3600x60'}
      - {series: 'annulus_tls_certificate_renew_by_timestamp_seconds{job="annulus", instance="s1"}', values: '2700x60'}
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="annulus", instance="s2"}', values: '3600x40 6000x19'}
      - {series: 'annulus_tls_certificate_renew_by_timestamp_seconds{job="annulus", instance="s2"}', values: '2700x40 5100x19'}
      - {series: 'annulus_tls_ca_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '86400x60'}
      - {series: 'annulus_tls_ca_renew_by_timestamp_seconds{job="annulus", instance="s1"}', values: '64800x60'}
    alert_rule_test:
      - {eval_time: 45m, alertname: AnnulusCertificateExpiring, exp_alerts: []}
      - {eval_time: 51m, alertname: AnnulusCaExpiring, exp_alerts: []}
      - eval_time: 51m
        alertname: AnnulusCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: s1}
            exp_annotations:
              summary: The certificate of s1 is overdue for renewal
              runbook: docs/operations/alerts.md#annuluscertificateexpiring

  - name: AnnulusTlsReloadFailed ignores a renewal in progress
    interval: 1m
    input_series:
      - {series: 'annulus_tls_reload_failed{job="annulus", instance="s1"}', values: '0 1x9'}
      - {series: 'annulus_tls_reload_failed{job="annulus", instance="s2"}', values: '0x5 1 0'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusTlsReloadFailed, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusTlsReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: s1}
            exp_annotations:
              summary: The TLS files of s1 are unusable
              runbook: docs/operations/alerts.md#annulustlsreloadfailed

  - name: AnnulusSlotsFenced ignores a series of short fences
    interval: 1m
    input_series:
      - {series: 'annulus_fenced_seconds{job="annulus", instance="s1", ring="shards"}', values: '1 2 62 122'}
      - {series: 'annulus_fenced_seconds{job="annulus", instance="s1", ring="busy"}', values: '2x3'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusSlotsFenced, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusSlotsFenced
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: shards}
            exp_annotations:
              summary: Ring shards has slots that stay fenced
              runbook: docs/operations/alerts.md#annulusslotsfenced

  - name: AnnulusMoverMissing ignores a ring without work, and a busy mover
    interval: 1m
    input_series:
      - {series: 'annulus_waiting_tasks{job="annulus", instance="s1", ring="shards"}', values: '4x5'}
      - {series: 'annulus_movers{job="annulus", instance="s1", ring="shards"}', values: '1 0x4'}
      - {series: 'annulus_waiting_tasks{job="annulus", instance="s1", ring="idle"}', values: '0x5'}
      - {series: 'annulus_movers{job="annulus", instance="s1", ring="idle"}', values: '0x5'}
      - {series: 'annulus_waiting_tasks{job="annulus", instance="s1", ring="busy"}', values: '4x5'}
      - {series: 'annulus_movers{job="annulus", instance="s1", ring="busy"}', values: '1x5'}
    alert_rule_test:
      - {eval_time: 2m, alertname: AnnulusMoverMissing, exp_alerts: []}
      - eval_time: 3m
        alertname: AnnulusMoverMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: shards}
            exp_annotations:
              summary: Ring shards has tasks and no mover
              runbook: docs/operations/alerts.md#annulusmovermissing

  - name: AnnulusStoreDiverged fires after a minute
    interval: 1m
    input_series:
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="shards", code="store_diverged"}', values: '0 1x3'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusStoreDiverged, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusStoreDiverged
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: shards}
            exp_annotations:
              summary: A store of ring shards contradicts the map
              runbook: docs/operations/alerts.md#annulusstorediverged

  - name: AnnulusMoveFailing ignores a retry that succeeds
    interval: 1m
    input_series:
      - {series: 'annulus_failing_moves{job="annulus", instance="s1", ring="shards"}', values: '0 1x9'}
      - {series: 'annulus_failing_moves{job="annulus", instance="s1", ring="busy"}', values: '0 1 1 0 0 1 1 0'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusMoveFailing, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusMoveFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: shards}
            exp_annotations:
              summary: A move of ring shards keeps failing
              runbook: docs/operations/alerts.md#annulusmovefailing

  - name: AnnulusNotInitialized ignores a server that waits to be added
    interval: 1m
    input_series:
      - {series: 'annulus_initialized{job="annulus", instance="s1"}', values: '0x9'}
      - {series: 'annulus_leads{job="annulus", instance="s1"}', values: '0 1x9'}
      - {series: 'annulus_initialized{job="annulus-b", instance="s4"}', values: '0x9'}
      - {series: 'annulus_leads{job="annulus-b", instance="s4"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusNotInitialized, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusNotInitialized
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus}
            exp_annotations:
              summary: The initialization of cluster annulus has not finished
              runbook: docs/operations/alerts.md#annulusnotinitialized

  - name: AnnulusClustersDiffer counts only initialized servers
    interval: 1m
    input_series:
      - {series: 'annulus_initialized{job="annulus", instance="s1", cluster_id="a"}', values: '1x9'}
      - {series: 'annulus_initialized{job="annulus", instance="s2", cluster_id="a"}', values: '1x9'}
      - {series: 'annulus_initialized{job="annulus", instance="s3"}', values: '0 stale'}
      - {series: 'annulus_initialized{job="annulus", instance="s3", cluster_id="b"}', values: '_ 1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusClustersDiffer, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusClustersDiffer
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus}
            exp_annotations:
              summary: The servers of job annulus belong to different clusters
              runbook: docs/operations/alerts.md#annulusclustersdiffer

  - name: AnnulusDataLoss fires once for a node, with or without the leader's metric
    interval: 1m
    input_series:
      - {series: 'annulus_member_data_loss{job="annulus", instance="s1", ring="users", node="n1"}', values: '0 1x9'}
      - {series: 'annulus_agent_unrepairable_ranges{job="annulus", instance="host1"}', values: '0 1x9'}
      - {series: 'annulus_agent_unrepairable_ranges{job="annulus-b", instance="host2"}', values: '0 1x9'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusDataLoss, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusDataLoss
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users, node: n1}
            exp_annotations:
              summary: Node n1 may have lost acknowledged writes
              runbook: docs/operations/alerts.md#annulusdataloss
          - exp_labels: {severity: critical, job: annulus-b, instance: host2}
            exp_annotations:
              summary: Node host2 may have lost acknowledged writes
              runbook: docs/operations/alerts.md#annulusdataloss

  - name: AnnulusReplicaLost ignores other conditions
    interval: 1m
    input_series:
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="users", code="replica_lost"}', values: '0 1x9'}
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="users", code="soak"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusReplicaLost, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusReplicaLost
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users}
            exp_annotations:
              summary: A node of ring users has lost replicas
              runbook: docs/operations/alerts.md#annulusreplicalost

  - name: AnnulusStoreBusy ignores other conditions
    interval: 1m
    input_series:
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="users", code="store_busy"}', values: '0 1x9'}
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="users", code="soak"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusStoreBusy, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusStoreBusy
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: users}
            exp_annotations:
              summary: A script blocks a Redis server of ring users
              runbook: docs/operations/alerts.md#annulusstorebusy

  - name: AnnulusOwnerUnreachable fires once no mover reaches the store
    interval: 1m
    input_series:
      - {series: 'annulus_mover_store_reachable{job="annulus", instance="m1", ring="shards", node="db1"}', values: '0x9'}
      - {series: 'annulus_mover_store_reachable{job="annulus", instance="m2", ring="shards", node="db1"}', values: '1 0x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusOwnerUnreachable, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusOwnerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: shards, node: db1}
            exp_annotations:
              summary: The store of db1 in ring shards is unreachable
              runbook: docs/operations/alerts.md#annulusownerunreachable

  - name: AnnulusGatewayCannotServe fires for each ring by itself
    interval: 1m
    input_series:
      - {series: 'annulus_gateway_usable_servers{job="annulus", instance="g1", ring="cache"}', values: '1 0x9'}
      - {series: 'annulus_gateway_usable_servers{job="annulus", instance="g1", ring="other"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusGatewayCannotServe, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusGatewayCannotServe
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, instance: g1, ring: cache}
            exp_annotations:
              summary: Gateway g1 can use no server of ring cache
              runbook: docs/operations/alerts.md#annulusgatewaycannotserve

  - name: AnnulusGatewayServersFailing leaves a total failure to the critical alert
    interval: 1m
    input_series:
      - {series: 'annulus_gateway_failing_servers{job="annulus", instance="g1", ring="cache"}', values: '0 1x9'}
      - {series: 'annulus_gateway_usable_servers{job="annulus", instance="g1", ring="cache"}', values: '2x9'}
      - {series: 'annulus_gateway_failing_servers{job="annulus", instance="g2", ring="cache"}', values: '3x9'}
      - {series: 'annulus_gateway_usable_servers{job="annulus", instance="g2", ring="cache"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 2m, alertname: AnnulusGatewayServersFailing, exp_alerts: []}
      - eval_time: 3m
        alertname: AnnulusGatewayServersFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: g1, ring: cache}
            exp_annotations:
              summary: Servers of ring cache fail the probes of gateway g1
              runbook: docs/operations/alerts.md#annulusgatewayserversfailing

  - name: AnnulusPasswordReloadFailed ignores a brief failure
    interval: 1m
    input_series:
      - {series: 'annulus_gateway_password_reload_failed{job="annulus", instance="g1"}', values: '0 1x9'}
      - {series: 'annulus_gateway_password_reload_failed{job="annulus", instance="g2"}', values: '0 1 0x8'}
    alert_rule_test:
      - {eval_time: 5m, alertname: AnnulusPasswordReloadFailed, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusPasswordReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, instance: g1}
            exp_annotations:
              summary: The password file of gateway g1 is unusable
              runbook: docs/operations/alerts.md#annuluspasswordreloadfailed

  - name: AnnulusCertificateExpired fires at the expiry
    interval: 1m
    input_series:
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '30x9'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusCertificateExpired, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusCertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, instance: s1}
            exp_annotations:
              summary: The certificate of s1 has expired
              runbook: docs/operations/alerts.md#annuluscertificateexpired

  - name: AnnulusCaExpired fires once for the cluster
    interval: 1m
    input_series:
      - {series: 'annulus_tls_ca_expiry_timestamp_seconds{job="annulus", instance="s1"}', values: '30x9'}
      - {series: 'annulus_tls_ca_expiry_timestamp_seconds{job="annulus", instance="s2"}', values: '30x9'}
    alert_rule_test:
      - {eval_time: 0m, alertname: AnnulusCaExpired, exp_alerts: []}
      - eval_time: 1m
        alertname: AnnulusCaExpired
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus}
            exp_annotations:
              summary: A CA certificate of cluster annulus has expired
              runbook: docs/operations/alerts.md#annuluscaexpired

  - name: The catch-all alerts follow the severity, whatever the code
    interval: 1m
    input_series:
      - {series: 'annulus_condition_severity{job="annulus", instance="s1", ring="r", code="from_the_future"}', values: '0 3x9'}
      - {series: 'annulus_condition_severity{job="annulus", instance="s1", ring="r", code="entries_lost"}', values: '0 2x9'}
      - {series: 'annulus_condition_severity{job="annulus", instance="s1", ring="r", code="store_reset"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusRingCritical, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusRingCritical
        exp_alerts:
          - exp_labels: {severity: critical, job: annulus, ring: r, code: from_the_future}
            exp_annotations:
              summary: Ring r has the critical condition from_the_future
              runbook: docs/operations/alerts.md#annulusringcritical
      - {eval_time: 5m, alertname: AnnulusRingWarning, exp_alerts: []}
      - eval_time: 6m
        alertname: AnnulusRingWarning
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: r, code: entries_lost}
            exp_annotations:
              summary: Ring r has the warning entries_lost
              runbook: docs/operations/alerts.md#annulusringwarning

  - name: AnnulusNodeAutoRemoved fires after a minute
    interval: 1m
    input_series:
      - {series: 'annulus_conditions{job="annulus", instance="s1", ring="r", code="node_auto_removed"}', values: '0 1x3'}
    alert_rule_test:
      - {eval_time: 1m, alertname: AnnulusNodeAutoRemoved, exp_alerts: []}
      - eval_time: 2m
        alertname: AnnulusNodeAutoRemoved
        exp_alerts:
          - exp_labels: {severity: warning, job: annulus, ring: r}
            exp_annotations:
              summary: A node of ring r was removed automatically
              runbook: docs/operations/alerts.md#annulusnodeautoremoved
