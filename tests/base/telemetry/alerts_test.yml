# Unit tests of the alerts: promtool test rules tests/base/telemetry/alerts_test.yml. Values: "start+step x times".
rule_files:
  - ../../../deploy/prometheus/alerts.yml

evaluation_interval: 15s

tests:
  - name: A cluster that is well
    interval: 15s
    input_series:
      - {series: 'up{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x240"}
      - {series: 'aspen_raft_leader_id{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_raft_elections_total{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_raft_peer_lag_entries{job="aspen", instance="a", peer="2"}', values: "900x240"}
      - {series: 'aspen_raft_member_disk_fault{job="aspen", instance="a", peer="2"}', values: "0x240"}
      - {series: 'aspen_raft_commit_index{job="aspen", instance="a"}', values: "0+100x240"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a"}', values: "0+100x240"}
      - {series: 'aspen_raft_last_contact_seconds{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_dns_queries_total{job="aspen", instance="a", transport="udp", rcode="NOERROR"}', values: "0+1500x240"}
      - {series: 'aspen_dns_queries_total{job="aspen", instance="a", transport="udp", rcode="SERVFAIL"}', values: "0+15x240"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="udp", le="0.001"}', values: "0+1500x240"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="udp", le="+Inf"}', values: "0+1500x240"}
      - {series: 'aspen_dns_worker_restarts_total{job="aspen", instance="a"}', values: "0x100 1x140"}
      - {series: 'aspen_raft_fsync_seconds_bucket{job="aspen", instance="a", le="0.01"}', values: "0+150x240"}
      - {series: 'aspen_raft_fsync_seconds_bucket{job="aspen", instance="a", le="+Inf"}', values: "0+150x240"}
      - {series: 'aspen_store_disk_free_bytes{job="aspen", instance="a"}', values: "50x240"}
      - {series: 'aspen_store_disk_bytes{job="aspen", instance="a"}', values: "100x240"}
      - {series: 'aspen_tls_certificate_not_after_timestamp_seconds{job="aspen", instance="a"}', values: "7776000x240"}
      - {series: 'aspen_zones_presigned_not_after_timestamp_seconds{job="aspen", instance="a"}', values: "7776000x240"}
      - {series: 'aspen_work_overdue{task="delegations", job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_zones_not_renewed{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_zones_bogus{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_aliases_failing{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_catalogs_failing{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_state_diverged{job="aspen", instance="a", member="2"}', values: "0x240"}
      - {series: 'aspen_state_split{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_relay_clients{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_relay_max_clients{job="aspen", instance="a"}', values: "1024x240"}
      - {series: 'up{job="aspen-relay", instance="r"}', values: "1x240"}
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 1h
        exp_samples: [{labels: "{}", value: 0}]

  - name: A node goes down, and all of them
    interval: 15s
    input_series:
      - {series: 'up{job="aspen", instance="a"}', values: "1x20 0x40"}
      - {series: 'up{job="aspen", instance="b"}', values: "1x60"}
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20 stale"}
      - {series: 'aspen_raft_role{job="aspen", instance="b", role="leader"}', values: "0x60"}
      - {series: 'aspen_raft_leader_id{job="aspen", instance="b"}', values: "1x20 0x40"}
      - {series: 'aspen_raft_last_contact_seconds{job="aspen", instance="b"}', values: "0x20 0+15x40"}
    promql_expr_test:
      - expr: sort(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="AspenNodeDown"}', value: 1}
          - {labels: '{alertname="AspenNoLeader"}', value: 1}
          - {labels: '{alertname="AspenNodeWithoutLeader"}', value: 1}
          - {labels: '{alertname="AspenStaleDns"}', value: 1}
    alert_rule_test:
      - eval_time: 5m
        alertname: AspenNodeDown
        exp_alerts: []
      - eval_time: 14m
        alertname: AspenNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: aspen, instance: a}
            exp_annotations:
              summary: "a is down."
              description: Check the node's log and /healthz. The cluster needs a majority of its voters to accept writes.

  - name: One of three voters is missing
    interval: 1m
    input_series:
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20"}
      - {series: 'aspen_raft_role{job="aspen", instance="b", role="leader"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="a"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="b"}', values: "1x20"}
      - {series: 'aspen_raft_intended_voters{job="aspen", instance="a"}', values: "3x20"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="AspenFailureToleranceLow", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenFailureToleranceLow"}', value: 1}

  - name: One of five voters is missing
    interval: 1m
    input_series:
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20"}
      - {series: 'aspen_raft_role{job="aspen", instance="b", role="leader"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="a"}', values: "1x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="b"}', values: "1x20"}
      - {series: 'aspen_raft_intended_voters{job="aspen", instance="a"}', values: "5x20"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="AspenFailureToleranceLow", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenFailureToleranceLow"}', value: 1}

  - name: A voter restarts, and a learner is cut off
    interval: 1m
    input_series:
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20"}
      - {series: 'aspen_raft_role{job="aspen", instance="b", role="leader"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="a"}', values: "1x7 0x3 1x8"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="b"}', values: "-2x20"}
      - {series: 'aspen_raft_intended_voters{job="aspen", instance="a"}', values: "3x20"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="AspenFailureToleranceLow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: Two voters promise no tolerance
    interval: 1m
    input_series:
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20"}
      - {series: 'aspen_raft_role{job="aspen", instance="b", role="leader"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="a"}', values: "0x20"}
      - {series: 'aspen_raft_failure_tolerance{job="aspen", instance="b"}', values: "0x20"}
      - {series: 'aspen_raft_intended_voters{job="aspen", instance="a"}', values: "2x20"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="AspenFailureToleranceLow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: Each fault pages once, although all members report it
    interval: 15s
    input_series:
      - {series: 'up{job="aspen", instance="c"}', values: "0x40"}
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x40"}
      - {series: 'aspen_aliases_failing{job="aspen", instance="a"}', values: "1x40"}
      - {series: 'aspen_aliases_failing{job="aspen", instance="b"}', values: "1x40"}
      - {series: 'aspen_problem{job="aspen", instance="a", code="member_unreachable", severity="critical", kind="member", subject="c"}', values: "1x40"}
      - {series: 'aspen_problem{job="aspen", instance="a", code="alias_failing", severity="warning", kind="zone", subject="a.test"}', values: "1x40"}
      - {series: 'aspen_problem{job="aspen", instance="a", code="zone_expired", severity="critical", kind="zone", subject="b.test"}', values: "1x40"}
      - {series: 'aspen_problem{job="aspen", instance="b", code="zone_expired", severity="critical", kind="zone", subject="b.test"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="AspenNodeDown"}', value: 1}
          - {labels: '{alertname="AspenAliasesFailing"}', value: 1}
          - {labels: '{alertname="AspenProblem"}', value: 1}
    alert_rule_test:
      - eval_time: 9m
        alertname: AspenProblem
        exp_alerts:
          - exp_labels: {severity: critical, job: aspen, code: zone_expired, kind: zone, subject: b.test}
            exp_annotations:
              summary: The zone b.test has the problem zone_expired.
              description: Run aspen problems to see the details and the remedy.

  - name: Nothing starts to fire after a short outage has ended
    interval: 15s
    input_series:
      - {series: 'up{job="aspen", instance="a"}', values: "1x60"}
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x20 0x6 1x33"}
      - {series: 'aspen_raft_proposal_failures_total{job="aspen", instance="a", reason="no_leader"}', values: "0x20 100+100x6 700x33"}
    promql_expr_test:
      - expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="AspenNoLeader"}', value: 1}

  - name: Discovery finds no node
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="AspenNoTargets"}', value: 1}

  - name: A backup is overdue, but a restart doesn't hide a recent one
    interval: 1m
    input_series:
      - {series: 'aspen_backup_last_timestamp_seconds{job="aspen", instance="a"}', values: "-200000x20 1200x10 0x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="AspenBackupMissing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="AspenBackupMissing"}', value: 1}
      - expr: ALERTS{alertname="AspenBackupMissing"}
        eval_time: 1h
        exp_samples: []

  - name: Everything is slow, full or refused
    interval: 15s
    input_series:
      - {series: 'up{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_raft_role{job="aspen", instance="a", role="leader"}', values: "1x240"}
      - {series: 'aspen_raft_elections_total{job="aspen", instance="a"}', values: "0+1x240"}
      - {series: 'aspen_raft_peer_lag_entries{job="aspen", instance="a", peer="2"}', values: "0+100x240"}
      - {series: 'aspen_raft_member_disk_fault{job="aspen", instance="a", peer="2"}', values: "1x240"}
      - {series: 'aspen_raft_commit_index{job="aspen", instance="a"}', values: "0+100x240"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_raft_proposal_failures_total{job="aspen", instance="a", reason="no_room"}', values: "0+15x240"}
      - {series: 'aspen_dns_queries_total{job="aspen", instance="a", transport="udp", rcode="NOERROR"}', values: "0+1500x240"}
      - {series: 'aspen_dns_queries_total{job="aspen", instance="a", transport="udp", rcode="SERVFAIL"}', values: "0+150x240"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="tcp", le="0.1"}', values: "0x240"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="tcp", le="0.25"}', values: "0+15x240"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="tcp", le="+Inf"}', values: "0+15x240"}
      - {series: 'aspen_dns_worker_restarts_total{job="aspen", instance="a"}', values: "0+0.1x240"}
      - {series: 'aspen_pkarr_rate_limited_total{job="aspen", instance="a", limit="get_per_address"}', values: "0+300x240"}
      - {series: 'aspen_dns_udp_limited_total{job="aspen", instance="a"}', values: "0+3000x240"}
      - {series: 'aspen_raft_fsync_seconds_bucket{job="aspen", instance="a", le="0.25"}', values: "0x240"}
      - {series: 'aspen_raft_fsync_seconds_bucket{job="aspen", instance="a", le="0.5"}', values: "0+15x240"}
      - {series: 'aspen_raft_fsync_seconds_bucket{job="aspen", instance="a", le="+Inf"}', values: "0+15x240"}
      - {series: 'aspen_store_disk_free_bytes{job="aspen", instance="a"}', values: "5x240"}
      - {series: 'aspen_store_disk_bytes{job="aspen", instance="a"}', values: "100x240"}
      - {series: 'aspen_store_used_bytes{job="aspen", instance="a"}', values: "96x240"}
      - {series: 'aspen_store_free_bytes{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_store_map_bytes{job="aspen", instance="a"}', values: "100x240"}
      - {series: 'aspen_pkarr_evicted_total{job="aspen", instance="a"}', values: "0+10x240"}
      - {series: 'aspen_dht_republish_interval_seconds{job="aspen", instance="a"}', values: "7201x240"}
      - {series: 'process_open_fds{job="aspen", instance="a"}', values: "900x240"}
      - {series: 'process_max_fds{job="aspen", instance="a"}', values: "1000x240"}
      - {series: 'aspen_tls_certificate_not_after_timestamp_seconds{job="aspen", instance="a"}', values: "86400x240"}
      - {series: 'aspen_zones_presigned_not_after_timestamp_seconds{job="aspen", instance="a"}', values: "86400x240"}
      - {series: 'aspen_work_overdue{task="delegations", job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_zones_not_renewed{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_zones_bogus{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_aliases_failing{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_catalogs_failing{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_state_diverged{job="aspen", instance="a", member="2"}', values: "1x240"}
      - {series: 'aspen_state_split{job="aspen", instance="a"}', values: "1x240"}
      - {series: 'aspen_clock_skew_seconds{job="aspen", instance="a"}', values: "-60x240"}
      - {series: 'aspen_clock_uncertainty_seconds{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'aspen_clock_stored_ahead_seconds{job="aspen", instance="a"}', values: "0x240"}
      - {series: 'up{job="aspen-relay", instance="r"}', values: "0x240"}
      - {series: 'aspen_relay_clients{job="aspen-relay", instance="s"}', values: "1000x240"}
      - {series: 'aspen_relay_max_clients{job="aspen-relay", instance="s"}', values: "1024x240"}
    promql_expr_test:
      - expr: sort(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="AspenElections"}', value: 1}
          - {labels: '{alertname="AspenMemberDiskFault"}', value: 1}
          - {labels: '{alertname="AspenMemberLags"}', value: 1}
          - {labels: '{alertname="AspenApplyLags"}', value: 1}
          - {labels: '{alertname="AspenStateDiverged"}', value: 1}
          - {labels: '{alertname="AspenStateSplit"}', value: 1}
          - {labels: '{alertname="AspenClockWrong"}', value: 1}
          - {labels: '{alertname="AspenWritesFail"}', value: 1}
          - {labels: '{alertname="AspenDnsFails"}', value: 1}
          - {labels: '{alertname="AspenDnsSlow"}', value: 1}
          - {labels: '{alertname="AspenWorkerRestarts"}', value: 1}
          - {labels: '{alertname="AspenRateLimited"}', value: 1}
          - {labels: '{alertname="AspenResponsesLimited"}', value: 1}
          - {labels: '{alertname="AspenFsyncSlow"}', value: 1}
          - {labels: '{alertname="AspenDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="AspenStoreNearlyFull"}', value: 1}
          - {labels: '{alertname="AspenPacketsEvicted"}', value: 1}
          - {labels: '{alertname="AspenDhtRepublishLate"}', value: 1}
          - {labels: '{alertname="AspenFilesNearlyAllOpen"}', value: 1}
          - {labels: '{alertname="AspenCertificateExpires"}', value: 1}
          - {labels: '{alertname="AspenSignaturesExpire"}', value: 1}
          - {labels: '{alertname="AspenWorkOverdue"}', value: 1}
          - {labels: '{alertname="AspenSignaturesNotRenewed"}', value: 1}
          - {labels: '{alertname="AspenZonesBogus"}', value: 1}
          - {labels: '{alertname="AspenAliasesFailing"}', value: 1}
          - {labels: '{alertname="AspenCatalogFails"}', value: 1}
          - {labels: '{alertname="AspenRelayDown"}', value: 1}
          - {labels: '{alertname="AspenRelayFull"}', value: 1}

  - name: Checked addresses fail one after the other
    interval: 1m
    input_series:
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a"}', values: "7x30"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="b"}', values: "7x30"}
      - {series: 'aspen_check_passing{job="aspen", instance="a", service="web", id="192-0-2-1"}', values: "1x9 0x20"}
      - {series: 'aspen_check_passing{job="aspen", instance="b", service="web", id="192-0-2-1"}', values: "1x9 0x20"}
      - {series: 'aspen_check_mode{job="aspen", instance="a", service="web", mode="all_failing"}', values: "0x19 1x10"}
      - {series: 'aspen_check_undecidable{job="aspen", instance="a", service="db"}', values: "0x19 2x10"}
    promql_expr_test:
      - expr: count(ALERTS{service!=""}) or vector(0)
        eval_time: 9m
        exp_samples:
          - {labels: '{}', value: 0}
      - expr: count by (alertname) (ALERTS{alertstate="firing", service!=""})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="AspenCheckFailing"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing", service!=""})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="AspenCheckFailing"}', value: 1}
          - {labels: '{alertname="AspenCheckAllFailing"}', value: 1}
          - {labels: '{alertname="AspenCheckUndecidable"}', value: 1}

  - name: A member that is behind hides no failure, whichever other member was scraped last
    interval: 1m
    input_series:
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a"}', values: "10x8 30 30"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="b"}', values: "20x9 40"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="c"}', values: "7x10"}
      - {series: 'aspen_check_passing{job="aspen", instance="a", service="web", id="192-0-2-1"}', values: "0x10"}
      - {series: 'aspen_check_passing{job="aspen", instance="b", service="web", id="192-0-2-1"}', values: "0x10"}
      - {series: 'aspen_check_passing{job="aspen", instance="c", service="web", id="192-0-2-1"}', values: "1x10"}
      - {series: 'aspen_dns_withholding{job="aspen", instance="a", reason="disk_full"}', values: "0x10"}
      - {series: 'aspen_dns_withholding{job="aspen", instance="c", reason="disk_full"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"AspenCheck.*|AspenDnsWithholding"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenCheckFailing"}', value: 1}
          - {labels: '{alertname="AspenDnsWithholding"}', value: 1}

  - name: A member that is behind hides no recovery
    interval: 1m
    input_series:
      - {series: 'aspen_raft_applied_index{job="aspen", instance="a"}', values: "10+1x10"}
      - {series: 'aspen_raft_applied_index{job="aspen", instance="c"}', values: "7x10"}
      - {series: 'aspen_check_passing{job="aspen", instance="a", service="web", id="192-0-2-1"}', values: "1x10"}
      - {series: 'aspen_check_passing{job="aspen", instance="c", service="web", id="192-0-2-1"}', values: "0x10"}
      - {series: 'aspen_check_mode{job="aspen", instance="a", service="web", mode="all_failing"}', values: "0x10"}
      - {series: 'aspen_check_mode{job="aspen", instance="c", service="web", mode="all_failing"}', values: "1x10"}
      - {series: 'aspen_check_undecidable{job="aspen", instance="a", service="db"}', values: "0x10"}
      - {series: 'aspen_check_undecidable{job="aspen", instance="c", service="db"}', values: "1x10"}
      - {series: 'aspen_dns_withholding{job="aspen", instance="c", reason="catching_up"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"AspenCheck.*|AspenDnsWithholding"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenDnsWithholding"}', value: 1}

  - name: Resolvers fail, and forwarded queries are slow
    interval: 1m
    input_series:
      - {series: 'aspen_dns_resolver_up{job="aspen", instance="a", resolver="10.0.0.53"}', values: "0x30"}
      - {series: 'aspen_dns_resolver_up{job="aspen", instance="a", resolver="10.0.0.54"}', values: "1x15 0x14"}
      - {series: 'aspen_dns_upstream_queries_total{job="aspen", instance="a", result="answered"}', values: "0+60x30"}
      - {series: 'aspen_dns_upstream_queries_total{job="aspen", instance="a", result="limited"}', values: "0x15 600+600x14"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="udp", le="0.1"}', values: "0x30"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="udp", le="0.25"}', values: "0+60x30"}
      - {series: 'aspen_dns_response_seconds_bucket{job="aspen", instance="a", transport="udp", le="+Inf"}', values: "0+60x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", instance="a"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="AspenResolverDown"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing", instance="a"})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="AspenResolverDown"}', value: 2}
          - {labels: '{alertname="AspenAllResolversDown"}', value: 1}
          - {labels: '{alertname="AspenForwardingLimited"}', value: 1}

  - name: A six-day certificate expires late, and ACME fails
    interval: 1m
    input_series:
      - {series: 'aspen_tls_certificate_not_before_timestamp_seconds{job="aspen", instance="fresh"}', values: "-259200x60"}
      - {series: 'aspen_tls_certificate_not_after_timestamp_seconds{job="aspen", instance="fresh"}', values: "259200x60"}
      - {series: 'aspen_tls_certificate_not_before_timestamp_seconds{job="aspen", instance="overdue"}', values: "-432000x60"}
      - {series: 'aspen_tls_certificate_not_after_timestamp_seconds{job="aspen", instance="overdue"}', values: "86400x60"}
      - {series: 'aspen_acme_last_order_failed{job="aspen", instance="fresh"}', values: "1x5 0x55"}
      - {series: 'aspen_acme_last_order_failed{job="aspen", instance="overdue"}', values: "1x60"}
      - {series: 'aspen_acme_uncovered_names{job="aspen", instance="fresh"}', values: "0x60"}
      - {series: 'aspen_acme_uncovered_names{job="aspen", instance="overdue"}', values: "2x60"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"Aspen(Acme|Certificate).*"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AspenCertificateExpires"}', value: 1}
          - {labels: '{alertname="AspenAcmeOrderFails"}', value: 1}
          - {labels: '{alertname="AspenCertificateLacksNames"}', value: 1}

  - name: The verdicts of one voter are delayed
    interval: 15s
    input_series:
      - {series: 'aspen_check_delayed{job="aspen", instance="a"}', values: "0 0"}
      - {series: 'aspen_check_delayed{job="aspen", instance="b"}', values: "0 1"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"AspenCheck.*"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="AspenCheckDelayed"}', value: 1}
