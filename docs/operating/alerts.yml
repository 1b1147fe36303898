# Prometheus alert rules for muster. Checked by promtool (tests/operating/test_operating.py); what each
# means and what to do: docs/reference/problems.md. Every node is scraped; the label `instance` names it.
groups:
  - name: muster
    rules:
      - alert: MusterDown
        expr: up{job="muster"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "muster on {{ $labels.instance }} is not answering"
          cause: "the daemon stopped or crashed, or the host is down"
          cure: "docs/reference/problems.md#musterdown"

      - alert: MusterNotQuorate
        expr: muster_status{verdict="not-quorate"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no quorum: it refuses writes and reads through the quorum"
          cause: "it reaches too few voters, or they cannot agree on a leader"
          cure: "docs/reference/problems.md#musternotquorate"

      - alert: MusterNoLeader
        expr: >-
          muster_leader_known == 0
          unless on (job, instance) muster_status{verdict="founding"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          cause: "elections end without a winner, or this node reaches no voter"
          cure: "docs/reference/problems.md#musternoleader"

      - alert: MusterNotFounded
        expr: muster_status{verdict="founding"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not belong to a cluster yet"
          cause: "fewer nodes are here than bootstrap_expect, or no member answers"
          cure: "docs/reference/problems.md#musternotfounded"

      - alert: MusterTwoLeaders
        expr: sum by (job) (muster_raft_leader) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} say that they are the leader"
          cause: "the job covers several clusters, or one side was recovered while the other was alive"
          cure: "docs/reference/problems.md#mustertwoleaders"

      - alert: MusterOneMoreLossStops
        expr: >-
          muster_voters_reachable < muster_raft_voters
          and muster_voters_reachable == floor(muster_raft_voters / 2) + 1
          unless on (job, instance) muster_status{verdict="not-quorate"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the loss of one more voter stops the cluster, as {{ $labels.instance }} sees it"
          cause: "some voters are down or cut off; reachable voters: {{ $value }}"
          cure: "docs/reference/problems.md#musteronemorelossstops"

      - alert: MusterTooFewVoters
        expr: >-
          muster_raft_voters < muster_raft_voters_wanted
          and on (job, instance) sum by (job, instance) (muster_members{state!="left"}) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "fewer members vote than should ({{ $value }})"
          cause: "too few members are alive, or a learner does not catch up"
          cure: "docs/reference/problems.md#mustertoofewvoters"

      - alert: MusterMemberFailed
        expr: muster_members{state="failed"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members have failed, as {{ $labels.instance }} sees it"
          cause: "hosts or daemons are down, or the network to them is"
          cure: "docs/reference/problems.md#mustermemberfailed"

      - alert: MusterDegraded
        expr: muster_status{verdict="degraded"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} works, and something has been wrong for a while"
          cause: "muster status on it names the problems"
          cure: "docs/reference/problems.md#musterdegraded"

      - alert: MusterVotingSuspended
        expr: muster_raft_voting_suspended == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is a voter, but has suspended its vote"
          cause: "its promises may be lost, its id is in use elsewhere, or the cluster was recovered without it"
          cure: "docs/reference/problems.md#mustervotingsuspended"

      - alert: MusterStatesDiverged
        expr: muster_raft_states_diverged > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} voters have different data from the others"
          cause: "a bug, or a disk or memory that corrupts data"
          cure: "docs/reference/problems.md#musterstatesdiverged"

      - alert: MusterWitnessCalled
        expr: muster_raft_witness_called == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "new writes reach fewer disks than usual"
          cause: "a voter is missing or behind, and the witness votes in its place"
          cure: "docs/reference/problems.md#musterwitnesscalled"

      - alert: MusterFrequentElections
        expr: sum by (job) (increase(muster_raft_elections_won_total[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} elections were won in an hour"
          cause: "the network loses packets, or hosts are too busy to answer within a second"
          cure: "docs/reference/problems.md#musterfrequentelections"

      - alert: MusterFollowerBehind
        expr: muster_raft_follower_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.follower }} is {{ $value }} log entries behind"
          cause: "its disk or network is slow, or it is down"
          cure: "docs/reference/problems.md#musterfollowerbehind"

      - alert: MusterAgentDown
        expr: muster_agent_running == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "component {{ $labels.agent }} of {{ $labels.instance }} does not run"
          cause: "it failed; after too many failures, the daemon no longer restarts it"
          cure: "docs/reference/problems.md#musteragentdown"

      - alert: MusterAgentRestarts
        expr: increase(muster_agent_restarts_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "component {{ $labels.agent }} of {{ $labels.instance }} fails again and again"
          cause: "a bug, which its restarts hide"
          cure: "docs/reference/problems.md#musteragentrestarts"

      - alert: MusterSlowDisk
        expr: histogram_quantile(0.99, rate(muster_raft_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "one in a hundred syncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          cause: "the disk is slow, or other programs keep it busy"
          cure: "docs/reference/problems.md#musterslowdisk"

      - alert: MusterReadOnly
        expr: max by (job) (muster_read_only) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the cluster {{ $labels.job }} is read-only"
          cause: "the disks of too many voters are full"
          cure: "docs/reference/problems.md#musterreadonly"

      - alert: MusterDiskNearlyFull
        expr: muster_state_free_bytes < 1073741824
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize1024 }}B are free for the state of {{ $labels.instance }}"
          cause: "the file system of the state directory fills up"
          cure: "docs/reference/problems.md#musterdisknearlyfull"

      - alert: MusterBusyLoop
        expr: histogram_quantile(0.99, rate(muster_loop_lag_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the daemon on {{ $labels.instance }} wakes {{ $value | humanizeDuration }} too late"
          cause: "the host or the daemon is overloaded"
          cure: "docs/reference/problems.md#musterbusyloop"

      - alert: MusterWritesRefused
        expr: rate(muster_raft_proposals_total{outcome="overload"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because too many wait"
          cause: "clients write faster than the disks of a majority can store"
          cure: "docs/reference/problems.md#musterwritesrefused"

      - alert: MusterRefusedPackets
        expr: rate(muster_refused_total[10m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $labels.kind }}s: {{ $labels.cause }}"
          cause: "another cluster, another secret, or an attack"
          cure: "docs/reference/problems.md#musterrefusedpackets"

      - alert: MusterEventsLost
        expr: increase(muster_events_lost_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not write events"
          cause: "its disk was full or failing for minutes"
          cure: "docs/reference/problems.md#mustereventslost"

      - alert: MusterSeveralBuilds
        expr: count by (job) (count by (job, build) (muster_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} builds of muster have run side by side for a day"
          cause: "an upgrade is not finished"
          cure: "docs/reference/problems.md#musterseveralbuilds"

      - alert: MusterRouteErrors
        expr: |
          sum by (job, route) (rate(muster_route_requests_total{status="5xx"}[5m]))
            / sum by (job, route) (rate(muster_route_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.route }} answers {{ $value | humanizePercentage }} of its requests with an error"
          cause: "its application fails, or has no backend"
          cure: "docs/reference/problems.md#musterrouteerrors"

      - alert: MusterDatabaseNoPrimary
        expr: max by (job, database) (muster_database_primary) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the database {{ $labels.database }} has no primary"
          cause: "no standby has all commits, or the cluster has no quorum"
          cure: "docs/reference/problems.md#musterdatabasenoprimary"

      - alert: MusterDatabaseLag
        expr: muster_database_lag_bytes > 256 * 1024 * 1024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.standby }} is {{ $value | humanize1024 }}B behind the primary of {{ $labels.database }}"
          cause: "its disk or its network is too slow, or a query holds its replay up"
          cure: "docs/reference/problems.md#musterdatabaselag"

      - alert: MusterDatabaseConnections
        expr: muster_database_connections / muster_database_connections_max > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.database }} has few connections left on {{ $labels.instance }}"
          cause: "the pools of its applications are too large, or leak"
          cure: "docs/reference/problems.md#musterdatabaseconnections"

      - alert: MusterDatabaseArchiveBehind
        expr: muster_database_archive_age_seconds > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the archive of {{ $labels.database }} is {{ $value | humanizeDuration }} behind"
          cause: "the repository is away, full or too slow"
          cure: "docs/reference/problems.md#musterdatabasearchivebehind"
