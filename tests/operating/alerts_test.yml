# For promtool: what raises each alert, and what does not.
rule_files: [../../docs/operating/alerts.yml]
evaluation_interval: 30s
tests:
  - name: a healthy cluster of three raises nothing
    interval: 30s
    input_series:
      - {series: 'up{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_status{job="muster",instance="a",verdict="healthy"}', values: '1x120'}
      - {series: 'muster_status{job="muster",instance="a",verdict="degraded"}', values: '0x120'}
      - {series: 'muster_status{job="muster",instance="a",verdict="not-quorate"}', values: '0x120'}
      - {series: 'muster_status{job="muster",instance="a",verdict="founding"}', values: '0x120'}
      - {series: 'muster_leader_known{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_raft_leader{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_raft_leader{job="muster",instance="b"}', values: '0x120'}
      - {series: 'muster_voters_reachable{job="muster",instance="a"}', values: '3x120'}
      - {series: 'muster_raft_voters{job="muster",instance="a"}', values: '3x120'}
      - {series: 'muster_raft_voters_wanted{job="muster",instance="a"}', values: '3x120'}
      - {series: 'muster_members{job="muster",instance="a",state="failed"}', values: '0x120'}
      - {series: 'muster_raft_voting_suspended{job="muster",instance="a"}', values: '0x120'}
      - {series: 'muster_raft_states_diverged{job="muster",instance="a"}', values: '0x120'}
      - {series: 'muster_raft_witness_called{job="muster",instance="a"}', values: '0x120'}
      - {series: 'muster_raft_elections_won_total{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_raft_follower_lag_entries{job="muster",instance="a",follower="b"}', values: '5x120'}
      - {series: 'muster_agent_running{job="muster",instance="a",agent="failure"}', values: '1x120'}
      - {series: 'muster_agent_restarts_total{job="muster",instance="a",agent="failure"}', values: '1x120'}
      - {series: 'muster_raft_sync_seconds_bucket{job="muster",instance="a",le="0.01"}', values: '0+100x120'}
      - {series: 'muster_raft_sync_seconds_bucket{job="muster",instance="a",le="+Inf"}', values: '0+100x120'}
      - {series: 'muster_loop_lag_seconds_bucket{job="muster",instance="a",le="0.01"}', values: '0+300x120'}
      - {series: 'muster_loop_lag_seconds_bucket{job="muster",instance="a",le="+Inf"}', values: '0+300x120'}
      - {series: 'muster_state_free_bytes{job="muster",instance="a"}', values: '9000000000x120'}
      - {series: 'muster_read_only{job="muster",instance="a"}', values: '0x120'}
      - {series: 'muster_raft_proposals_total{job="muster",instance="a",outcome="overload"}', values: '0x120'}
      - {series: 'muster_refused_total{job="muster",instance="a",kind="packet",cause="label"}', values: '7x120'}
      - {series: 'muster_events_lost_total{job="muster",instance="a"}', values: '0x120'}
      - {series: 'muster_build_info{job="muster",instance="a",build="1"}', values: '1x120'}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 55m, exp_samples: [{labels: '{}', value: 0}]}

  - name: a cluster of which everything is wrong raises everything
    interval: 30s
    input_series:
      - {series: 'up{job="muster",instance="a"}', values: '0x200'}
      - {series: 'muster_status{job="muster",instance="a",verdict="degraded"}', values: '1x200'}
      - {series: 'muster_status{job="muster",instance="b",verdict="not-quorate"}', values: '1x200'}
      - {series: 'muster_status{job="muster",instance="c",verdict="founding"}', values: '1x200'}
      - {series: 'muster_leader_known{job="muster",instance="b"}', values: '0x200'}
      - {series: 'muster_raft_leader{job="muster",instance="a"}', values: '1x200'}
      - {series: 'muster_raft_leader{job="muster",instance="b"}', values: '1x200'}
      - {series: 'muster_voters_reachable{job="muster",instance="a"}', values: '2x200'}
      - {series: 'muster_raft_voters{job="muster",instance="a"}', values: '3x200'}
      - {series: 'muster_raft_voters_wanted{job="muster",instance="a"}', values: '5x200'}
      - {series: 'muster_members{job="muster",instance="a",state="alive"}', values: '2x200'}
      - {series: 'muster_members{job="muster",instance="a",state="failed"}', values: '1x200'}
      - {series: 'muster_raft_voting_suspended{job="muster",instance="a"}', values: '1x200'}
      - {series: 'muster_raft_states_diverged{job="muster",instance="a"}', values: '1x200'}
      - {series: 'muster_raft_witness_called{job="muster",instance="a"}', values: '1x200'}
      - {series: 'muster_raft_elections_won_total{job="muster",instance="a"}', values: '0+1x200'}
      - {series: 'muster_raft_follower_lag_entries{job="muster",instance="a",follower="b"}', values: '50000x200'}
      - {series: 'muster_agent_running{job="muster",instance="a",agent="failure"}', values: '0x200'}
      - {series: 'muster_agent_restarts_total{job="muster",instance="a",agent="failure"}', values: '0+1x200'}
      - {series: 'muster_raft_sync_seconds_bucket{job="muster",instance="a",le="0.5"}', values: '0x200'}
      - {series: 'muster_raft_sync_seconds_bucket{job="muster",instance="a",le="1.0"}', values: '0+100x200'}
      - {series: 'muster_raft_sync_seconds_bucket{job="muster",instance="a",le="+Inf"}', values: '0+100x200'}
      - {series: 'muster_loop_lag_seconds_bucket{job="muster",instance="a",le="0.5"}', values: '0x200'}
      - {series: 'muster_loop_lag_seconds_bucket{job="muster",instance="a",le="1.0"}', values: '0+300x200'}
      - {series: 'muster_loop_lag_seconds_bucket{job="muster",instance="a",le="+Inf"}', values: '0+300x200'}
      - {series: 'muster_state_free_bytes{job="muster",instance="a"}', values: '1000000x200'}
      - {series: 'muster_read_only{job="muster",instance="a"}', values: '1x200'}
      - {series: 'muster_raft_proposals_total{job="muster",instance="a",outcome="overload"}', values: '0+10x200'}
      - {series: 'muster_refused_total{job="muster",instance="a",kind="packet",cause="label"}', values: '0+100x200'}
      - {series: 'muster_events_lost_total{job="muster",instance="a"}', values: '0+1x200'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="MusterDown"}', value: 1}
          - {labels: '{alertname="MusterNotQuorate"}', value: 1}
          - {labels: '{alertname="MusterNoLeader"}', value: 1}
          - {labels: '{alertname="MusterNotFounded"}', value: 1}
          - {labels: '{alertname="MusterTwoLeaders"}', value: 1}
          - {labels: '{alertname="MusterOneMoreLossStops"}', value: 1}
          - {labels: '{alertname="MusterTooFewVoters"}', value: 1}
          - {labels: '{alertname="MusterMemberFailed"}', value: 1}
          - {labels: '{alertname="MusterDegraded"}', value: 1}
          - {labels: '{alertname="MusterVotingSuspended"}', value: 1}
          - {labels: '{alertname="MusterStatesDiverged"}', value: 1}
          - {labels: '{alertname="MusterWitnessCalled"}', value: 1}
          - {labels: '{alertname="MusterFrequentElections"}', value: 1}
          - {labels: '{alertname="MusterFollowerBehind"}', value: 1}
          - {labels: '{alertname="MusterAgentDown"}', value: 1}
          - {labels: '{alertname="MusterAgentRestarts"}', value: 1}
          - {labels: '{alertname="MusterSlowDisk"}', value: 1}
          - {labels: '{alertname="MusterReadOnly"}', value: 1}
          - {labels: '{alertname="MusterDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="MusterBusyLoop"}', value: 1}
          - {labels: '{alertname="MusterWritesRefused"}', value: 1}
          - {labels: '{alertname="MusterRefusedPackets"}', value: 1}
          - {labels: '{alertname="MusterEventsLost"}', value: 1}

  - name: an alarm of one node says which cluster that belongs to
    interval: 30s
    input_series:
      - {series: 'muster_raft_sync_seconds_bucket{job="east",instance="a",le="0.5"}', values: '0x80'}
      - {series: 'muster_raft_sync_seconds_bucket{job="east",instance="a",le="+Inf"}', values: '0+9x80'}
      - {series: 'muster_loop_lag_seconds_bucket{job="east",instance="a",le="0.5"}', values: '0x80'}
      - {series: 'muster_loop_lag_seconds_bucket{job="east",instance="a",le="+Inf"}', values: '0+9x80'}
      - {series: 'muster_raft_proposals_total{job="east",instance="a",outcome="overload"}', values: '0+9x80'}
      - {series: 'muster_refused_total{job="east",instance="a",kind="packet",cause="label"}', values: '0+9x80'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="MusterSlowDisk", job="east"}', value: 1}
          - {labels: '{alertname="MusterBusyLoop", job="east"}', value: 1}
          - {labels: '{alertname="MusterWritesRefused", job="east"}', value: 1}
          - {labels: '{alertname="MusterRefusedPackets", job="east"}', value: 1}

  - name: one voter less of five is borne, two less are told
    interval: 30s
    input_series:
      - {series: 'muster_voters_reachable{instance="a"}', values: '4x20 3x20 5x20'}
      - {series: 'muster_raft_voters{instance="a"}', values: '5x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: MusterOneMoreLossStops}
      - eval_time: 18m
        alertname: MusterOneMoreLossStops
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "the loss of one more voter stops the cluster, as a sees it"
              cause: "some voters are down or cut off; reachable voters: 3"
              cure: "docs/reference/problems.md#musteronemorelossstops"
      - {eval_time: 25m, alertname: MusterOneMoreLossStops}

  - name: a quorum that is lost is not one loss away
    interval: 30s
    input_series:
      - {series: 'muster_voters_reachable{instance="a"}', values: '1x20'}
      - {series: 'muster_raft_voters{instance="a"}', values: '3x20'}
    alert_rule_test:
      - {eval_time: 8m, alertname: MusterOneMoreLossStops}

  - name: nor is one that a greater quorum_size has lost
    interval: 30s
    input_series:
      - {series: 'muster_voters_reachable{instance="a"}', values: '3x20'}
      - {series: 'muster_raft_voters{instance="a"}', values: '5x20'}
      - {series: 'muster_status{instance="a",verdict="not-quorate"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 8m, alertname: MusterOneMoreLossStops}

  - name: a node that is alone on purpose raises nothing
    interval: 30s
    input_series:
      - {series: 'muster_status{job="muster",instance="a",verdict="healthy"}', values: '1x120'}
      - {series: 'muster_leader_known{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_members{job="muster",instance="a",state="alive"}', values: '1x120'}
      - {series: 'muster_members{job="muster",instance="a",state="left"}', values: '2x120'}
      - {series: 'muster_voters_reachable{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_raft_voters{job="muster",instance="a"}', values: '1x120'}
      - {series: 'muster_raft_voters_wanted{job="muster",instance="a"}', values: '3x120'}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 55m, exp_samples: [{labels: '{}', value: 0}]}

  - name: who waits for the founding has no leader yet, and that is no alarm
    interval: 30s
    input_series:
      - {series: 'muster_status{job="muster",instance="a",verdict="founding"}', values: '1x120'}
      - {series: 'muster_leader_known{job="muster",instance="a"}', values: '0x120'}
    promql_expr_test:
      - expr: 'count(ALERTS{alertstate="firing"}) or vector(0)'
        eval_time: 10m
        exp_samples: [{labels: '{}', value: 0}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="MusterNotFounded"}', value: 1}]

  - name: one host with another secret, which asks every two seconds, is told
    interval: 30s
    input_series:
      - {series: 'muster_refused_total{job="muster",instance="a",kind="packet",cause="foreign-key"}', values: '0+13x120'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="MusterRefusedPackets"}', value: 1}]

  - name: a failover is no alarm
    interval: 15s
    input_series:
      - {series: 'muster_leader_known{instance="a"}', values: '1x10 0 1x30'}
      - {series: 'muster_status{instance="a",verdict="not-quorate"}', values: '0x10 1 0x30'}
      - {series: 'muster_raft_elections_won_total{job="muster",instance="a"}', values: '0x10 1x30'}
    promql_expr_test:
      - expr: 'count(ALERTS{alertstate="firing"}) or vector(0)'
        eval_time: 3m
        exp_samples: [{labels: '{}', value: 0}]

  - name: two builds are an upgrade for a day
    interval: 4m
    input_series:
      - {series: 'muster_build_info{job="muster",instance="a",build="1"}', values: '1x420'}
      - {series: 'muster_build_info{job="muster",instance="b",build="2"}', values: '1x420'}
    alert_rule_test:
      - {eval_time: 20h, alertname: MusterSeveralBuilds}
      - eval_time: 26h
        alertname: MusterSeveralBuilds
        exp_alerts:
          - exp_labels: {severity: warning, job: muster}
            exp_annotations:
              summary: "2 builds of muster have run side by side for a day"
              cause: "an upgrade is not finished"
              cure: "docs/reference/problems.md#musterseveralbuilds"

  - name: a site with errors on one host, and one with a few
    interval: 1m
    input_series:
      - {series: 'muster_route_requests_total{instance="a",route="shop",status="5xx"}', values: '0+20x15'}
      - {series: 'muster_route_requests_total{instance="b",route="shop",status="2xx"}', values: '0+100x15'}
      - {series: 'muster_route_requests_total{instance="a",route="blog",status="5xx"}', values: '0+1x15'}
      - {series: 'muster_route_requests_total{instance="a",route="blog",status="2xx"}', values: '0+100x15'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="MusterRouteErrors"}', value: 1}]

  - name: one database without a primary, and one whose primary has three problems
    interval: 1m
    input_series:
      - {series: 'muster_database_primary{instance="a",database="old"}', values: '0x15'}
      - {series: 'muster_database_primary{instance="a",database="db"}', values: '0x15'}
      - {series: 'muster_database_primary{instance="b",database="db"}', values: '1x15'}
      - {series: 'muster_database_lag_bytes{instance="b",database="db",standby="a"}', values: '3e8x15'}
      - {series: 'muster_database_connections{instance="b",database="db"}', values: '95x15'}
      - {series: 'muster_database_connections_max{instance="b",database="db"}', values: '97x15'}
      - {series: 'muster_database_archive_age_seconds{instance="b",database="db"}', values: '0+60x15'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="MusterDatabaseNoPrimary"}', value: 1}
          - {labels: '{alertname="MusterDatabaseLag"}', value: 1}
          - {labels: '{alertname="MusterDatabaseConnections"}', value: 1}
          - {labels: '{alertname="MusterDatabaseArchiveBehind"}', value: 1}
