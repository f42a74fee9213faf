# Alerting rules for an Aspen cluster. docs/reference/metrics.md describes the metrics.
# The rules assume a single cluster, scraped by a job named aspen. To monitor several clusters, give each one a label in
# the scrape configuration and aggregate by that label.
#
# Critical alerts need immediate attention. Warnings should be handled the same day.
groups:
  - name: aspen-problems
    rules:
      - alert: AspenProblem
        # This covers everything that `aspen problems` lists. So that one fault pages once, it leaves out a problem while a
        # more specific alert for it is pending or firing. You can therefore delete any of those alerts without a gap.
        expr: |
          max by (job, code, severity, kind, subject) (
            aspen_problem{job="aspen"}
              unless (aspen_problem{code=~"no_quorum|no_leader"} and on () ALERTS{alertname="AspenNoLeader"})
              unless (aspen_problem{code="member_unreachable"} and on () ALERTS{alertname="AspenNodeDown"})
              unless (aspen_problem{code="member_behind"} and on () ALERTS{alertname=~"AspenStaleDns|AspenDnsWithholding|AspenMemberLags|AspenApplyLags"})
              unless (aspen_problem{code="voters_missing"} and on () ALERTS{alertname="AspenFailureToleranceLow"})
              unless (aspen_problem{code="member_diverged"} and on () ALERTS{alertname="AspenStateDiverged"})
              unless (aspen_problem{code="data_split"} and on () ALERTS{alertname="AspenStateSplit"})
              unless (aspen_problem{code="backups_stopped"} and on () ALERTS{alertname="AspenBackupMissing"})
              unless (aspen_problem{code="work_overdue"} and on () ALERTS{alertname="AspenWorkOverdue"})
              unless (aspen_problem{code=~"disk_full|disk_failing"} and on () ALERTS{alertname="AspenMemberDiskFault"})
              unless (aspen_problem{code="disk_filling"} and on () ALERTS{alertname="AspenDiskNearlyFull"})
              unless (aspen_problem{code="store_filling"} and on () ALERTS{alertname="AspenStoreNearlyFull"})
              unless (aspen_problem{code="files_low"} and on () ALERTS{alertname="AspenFilesNearlyAllOpen"})
              unless (aspen_problem{code="dns_worker_failing"} and on () ALERTS{alertname="AspenWorkerRestarts"})
              unless (aspen_problem{code=~"clock_skewed|clocks_disagree"} and on () ALERTS{alertname="AspenClockWrong"})
              unless (aspen_problem{code="certificate_expiring"} and on () ALERTS{alertname="AspenCertificateExpires"})
              unless (aspen_problem{code=~"acme_failing|certificate_pending"} and on () ALERTS{alertname=~"AspenAcmeOrderFails|AspenCertificateLacksNames"})
              unless (aspen_problem{code="resolvers_down"} and on () ALERTS{alertname="AspenAllResolversDown"})
              unless (aspen_problem{code="resolver_failing"} and on () ALERTS{alertname="AspenResolverDown"})
              unless (aspen_problem{code="dht_slow"} and on () ALERTS{alertname="AspenDhtRepublishLate"})
              unless (aspen_problem{code="catalog_failing"} and on () ALERTS{alertname="AspenCatalogFails"})
              unless (aspen_problem{code="alias_failing"} and on () ALERTS{alertname="AspenAliasesFailing"})
              unless (aspen_problem{code="dnssec_bogus"} and on () ALERTS{alertname="AspenZonesBogus"})
              unless (aspen_problem{code=~"dnssec_expired|dnssec_expiring"} and on () ALERTS{alertname="AspenSignaturesExpire"})
              unless (aspen_problem{code="dnssec_renewal_failing"} and on () ALERTS{alertname="AspenSignaturesNotRenewed"})
              unless (aspen_problem{code="service_down"} and on () ALERTS{alertname="AspenCheckAllFailing"})
              unless (aspen_problem{code="service_degraded"} and on () ALERTS{alertname="AspenCheckFailing"})
              unless (aspen_problem{code="service_undecidable"} and on () ALERTS{alertname="AspenCheckUndecidable"})
              unless (aspen_problem{code="failover_delayed"} and on () ALERTS{alertname="AspenCheckDelayed"})
          )
        for: 2m
        labels:
          severity: "{{ $labels.severity }}"
        annotations:
          summary: "The {{ $labels.kind }} {{ with $labels.subject }}{{ . }} {{ end }}has the problem {{ $labels.code }}."
          description: Run aspen problems to see the details and the remedy.

  - name: aspen-cluster
    rules:
      - alert: AspenNodeDown
        expr: up{job="aspen"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is down."
          description: Check the node's log and /healthz. The cluster needs a majority of its voters to accept writes.

      - alert: AspenNoTargets
        expr: absent(up{job="aspen"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has found no Aspen node, so no other alert can fire.
          description: Check the discovery URLs, the token and the certificate. Prometheus logs why discovery fails.

      - alert: AspenBackupMissing
        # The metric is 0 after a restart, so look back far enough to find the previous value.
        expr: time() - max by (job) (max_over_time(aspen_backup_last_timestamp_seconds{job="aspen"}[3d])) > 2 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: No current member has completed a backup for two days.
          description: Enable aspen-backup.timer, and check journalctl --unit aspen-backup.service.

      - alert: AspenNoLeader
        expr: (sum by (job) (aspen_raft_role{job="aspen", role="leader"}) or sum by (job) (up{job="aspen"} * 0)) < 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The cluster has no leader.
          description: All writes fail. The nodes still answer DNS queries from their local data. Start a majority of the voters.

      - alert: AspenNodeWithoutLeader
        expr: aspen_raft_leader_id{job="aspen"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no contact with a leader."
          description: The node is partitioned from the cluster or was removed. Check aspen cluster status.

      - alert: AspenFailureToleranceLow
        # Only the leader's view counts, because a node that is cut off sees all the others as failed.
        expr: |
          max by (job) (aspen_raft_failure_tolerance{job="aspen"} and on (job, instance) aspen_raft_role{job="aspen", role="leader"} == 1)
            < floor((max by (job) (aspen_raft_intended_voters{job="aspen"}) - 1) / 2)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster's failure tolerance is {{ $value }}, which is less than its size promises."
          description: A voter is missing, unreachable or not current. Run aspen health on the leader, and repair or replace the voter.

      - alert: AspenElections
        expr: sum by (job) (increase(aspen_raft_elections_total{job="aspen"}[10m])) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} elections in ten minutes."
          description: Either a node keeps restarting, or the nodes or the network are too slow for the election timeout. Check profile and election_timeout_min_ms.

      - alert: AspenMemberDiskFault
        expr: max by (job, peer) (aspen_raft_member_disk_fault{job="aspen"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.peer }} can't write to its disk."
          description: The disk is full or stalled, so the node doesn't count towards the quorum. Repair the disk or replace the member.

      - alert: AspenMemberLags
        expr: aspen_raft_peer_lag_entries{job="aspen"} > 1000
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.peer }} is {{ $value | printf \"%.0f\" }} log entries behind the leader."
          description: The node is down, partitioned, or too slow to keep up.

      - alert: AspenApplyLags
        expr: aspen_raft_commit_index{job="aspen"} - aspen_raft_applied_index{job="aspen"} > 1000
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | printf \"%.0f\" }} committed entries to apply."
          description: The node's disk or CPU is too slow. Compare aspen_raft_fsync_seconds with aspen_raft_apply_seconds.

      - alert: AspenStateDiverged
        expr: max by (job, member) (aspen_state_diverged{job="aspen"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.member }} has damaged data."
          description: The node has stopped serving, and repairs itself if another member is intact. If this lasts, restore a backup or run `aspen cluster accept-damage` (docs/how-to/troubleshoot.md).

      - alert: AspenStateSplit
        expr: max by (job) (aspen_state_split{job="aspen"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The members' data differs, and no majority agrees.
          description: Start all members, then run aspen cluster check to see which one differs.

      - alert: AspenWritesFail
        # The average stays high for minutes after an outage, so writes must still be failing.
        expr: |
          sum by (instance, reason) (rate(aspen_raft_proposal_failures_total{job="aspen"}[5m])) > 0.1
            unless sum by (instance, reason) (rate(aspen_raft_proposal_failures_total{job="aspen"}[1m])) == 0
            unless on () ALERTS{alertname="AspenNoLeader", alertstate="firing"}
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Writes to {{ $labels.instance }} are failing with {{ $labels.reason }}."
          description: With no_leader or overloaded, nothing was written. With outcome_unknown, the write may still take effect. no_room means that the disk is full.

  - name: aspen-dns
    rules:
      - alert: AspenStaleDns
        expr: aspen_raft_last_contact_seconds{job="aspen"} > 60 or aspen_raft_last_contact_seconds{job="aspen"} < 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is answering DNS queries from stale data."
          description: No leader could update the node for over a minute, or ever if the value is -1. Check its network and its disk. It marks or refuses its answers, depending on stale_answers.

      - alert: AspenDnsWithholding
        expr: max by (job, instance) (aspen_dns_withholding{job="aspen"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is behind its cluster, and answers SERVFAIL for addresses that can fail over."
          description: Resolvers get these addresses from the other nodes. Run aspen health on this node to see the cause.

      - alert: AspenDnsFails
        expr: |
          sum by (instance) (rate(aspen_dns_queries_total{job="aspen", rcode="SERVFAIL"}[5m]))
            / sum by (instance) (rate(aspen_dns_queries_total{job="aspen"}[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all queries with SERVFAIL."
          description: The node's replica is unreadable or stale, a zone requires consistent reads and there is no leader, or forwarded queries fail.

      - alert: AspenDnsSlow
        # Forwarded queries take as long as the resolver does, so nodes that forward are excluded.
        expr: |
          histogram_quantile(0.99, sum by (le, instance, transport) (rate(aspen_dns_response_seconds_bucket{job="aspen"}[5m]))) > 0.1
            unless on (instance) rate(aspen_dns_upstream_queries_total{job="aspen"}[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile DNS latency of {{ $labels.instance }} over {{ $labels.transport }} is {{ $value | humanizeDuration }}."
          description: DHT lookups and zones with consistent reads are expected to be slow. If you use neither, the machine is overloaded.

      - alert: AspenResolverDown
        expr: aspen_dns_resolver_up{job="aspen"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The resolver {{ $labels.resolver }} is down or refuses recursion for {{ $labels.instance }}."
          description: The node forwards to its other resolvers, if it has any. Run aspen doctor on the node, and check the resolver.

      - alert: AspenAllResolversDown
        expr: max by (instance) (aspen_dns_resolver_up{job="aspen"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no working resolver."
          description: Its clients get SERVFAIL for all names that the cluster doesn't hold. Run aspen doctor on the node.

      - alert: AspenForwardingLimited
        expr: rate(aspen_dns_upstream_queries_total{job="aspen", result="limited"}[5m]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has more queries to forward than its limits allow."
          description: The excess queries get SERVFAIL. Check that the node has enough CPU time. Then find the client in the query log, or put a caching resolver in front of Aspen.

      - alert: AspenWorkerRestarts
        expr: increase(aspen_dns_worker_restarts_total{job="aspen"}[15m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "The UDP workers of {{ $labels.instance }} keep restarting."
          description: The node's log shows why each worker exited.

      - alert: AspenRateLimited
        # AspenProblem reports the other limits, at far lower rates, and tells publishers from strangers.
        expr: |
          sum by (instance, limit) (rate(aspen_pkarr_rate_limited_total{job="aspen", limit!~"put_per_address|put_in_all"}[5m])) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is rate limiting {{ $value | printf \"%.0f\" }} pkarr requests per second ({{ $labels.limit }})."
          description: Either a client is sending too many requests, or the limits in the [pkarr] section are too low for your traffic.

      - alert: AspenResponsesLimited
        expr: sum by (instance) (rate(aspen_dns_udp_limited_total{job="aspen"}[5m])) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is rate limiting {{ $value | printf \"%.0f\" }} DNS responses per second."
          description: The node may be receiving queries with spoofed source addresses. The limit is set by rrl_rate.

  - name: aspen-machine
    rules:
      - alert: AspenFsyncSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(aspen_raft_fsync_seconds_bucket{job="aspen"}[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: Every write waits for an fsync on a majority of the voters. Check the disk.

      - alert: AspenClockWrong
        expr: >-
          abs(aspen_clock_skew_seconds{job="aspen"}) + aspen_clock_uncertainty_seconds{job="aspen"}
          + aspen_clock_stored_ahead_seconds{job="aspen"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports a clock skew of {{ $value | humanizeDuration }}."
          description: Check NTP on all members. Run aspen health on this node to see which clock is wrong.

      - alert: AspenDiskNearlyFull
        expr: aspen_store_disk_free_bytes{job="aspen"} / aspen_store_disk_bytes{job="aspen"} < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} of its disk space left."
          description: A node with a full disk still answers queries, but can't acknowledge writes or be the leader. Free some space.

      - alert: AspenStoreNearlyFull
        expr: (aspen_store_used_bytes{job="aspen"} - aspen_store_free_bytes{job="aspen"}) / aspen_store_map_bytes{job="aspen"} > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The store of {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its maximum size."
          description: Writes fail once the store is full. aspen_store_table_bytes shows which tables use the space.

      - alert: AspenPacketsEvicted
        expr: increase(aspen_pkarr_evicted_total{job="aspen"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is evicting pkarr packets because the packet store is full."
          description: Eviction targets the networks that add the most keys. If the traffic is legitimate, raise max_packets or max_mib.

      - alert: AspenDhtRepublishLate
        expr: aspen_dht_republish_interval_seconds{job="aspen"} > 7200
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports that republishing to the DHT takes {{ $value | humanizeDuration }}."
          description: The DHT drops packets after two hours. Check that the leader can reach the DHT, or raise dht_publish_per_sec.

      - alert: AspenFilesNearlyAllOpen
        expr: process_open_fds{job="aspen"} / process_max_fds{job="aspen"} > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its open file limit."
          description: Raise LimitNOFILE.

      - alert: AspenCertificateExpires
        # Under 14 days and under a quarter of its lifetime, so that a six-day certificate doesn't always fire.
        expr: >-
          aspen_tls_certificate_not_after_timestamp_seconds{job=~"aspen|aspen-relay"} - time() < 14 * 86400
          unless
          aspen_tls_certificate_not_after_timestamp_seconds - time()
          >= (aspen_tls_certificate_not_after_timestamp_seconds - aspen_tls_certificate_not_before_timestamp_seconds) / 4
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: Renew the certificate. If it is an ACME or self-signed certificate, check the log to see why automatic renewal failed.

      - alert: AspenAcmeOrderFails
        expr: aspen_acme_last_order_failed{job="aspen"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The cluster of {{ $labels.instance }} can't get a certificate from its CA."
          description: Check the leader's log for the reason why the order failed.

      - alert: AspenCertificateLacksNames
        expr: aspen_acme_uncovered_names{job="aspen"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no certificate from the CA for {{ $value }} of its names."
          description: Clients reject the certificate for these names. Run aspen health, and check that the leader has the same ACME settings.

      - alert: AspenSignaturesExpire
        expr: aspen_zones_presigned_not_after_timestamp_seconds{job="aspen"} - time() < 3 * 86400
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The signatures of a presigned zone expire in {{ $value | humanizeDuration }}."
          description: Run aspen health to identify the zone. Re-sign it with your external signer and import it again.

      - alert: AspenWorkOverdue
        expr: max by (job, task) (aspen_work_overdue{job="aspen"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "The background task '{{ $labels.task }}' is overdue for {{ $value }} items."
          description: Run aspen health to see the zone or service, and the reason.

      - alert: AspenSignaturesNotRenewed
        expr: aspen_zones_not_renewed{job="aspen"} > 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} can't renew the signatures of {{ $value }} zones."
          description: Check the node's log for the reason. The signatures start to expire after ten days, and validating resolvers then reject the zones.

      - alert: AspenZonesBogus
        expr: max by (job) (aspen_zones_bogus{job="aspen"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "Validating resolvers reject {{ $value }} zones, whose parent has a wrong DS record."
          description: >-
            Run aspen health to see the zones. Remove the DS record or, if the zone is signed, replace it
            with the one that aspen zone ds prints.

      - alert: AspenAliasesFailing
        expr: max by (job) (aspen_aliases_failing{job="aspen"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} ALIAS records can't follow their targets, and keep their last addresses."
          description: Run aspen health or aspen zone check to see the reason.

      - alert: AspenCatalogFails
        expr: max by (job) (aspen_catalogs_failing{job="aspen"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} consumed catalog zones are broken, or have members that need attention."
          description: Run aspen health to identify the catalog, and aspen zone show to see the reason.

  - name: aspen-checks
    # A member that is behind reports old results. These rules therefore read the members that have applied the most.
    rules:
      - alert: AspenCheckFailing
        expr: |
          max by (job, service, id) (
            aspen_check_passing{job="aspen"} and on (job, instance)
              aspen_raft_applied_index == on (job) group_left max by (job) (aspen_raft_applied_index)
          ) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The address {{ $labels.id }} of {{ $labels.service }} fails its health check."
          description: Run aspen service list with the name of the service to see the reason.

      - alert: AspenCheckAllFailing
        expr: |
          max by (job, service) (
            aspen_check_mode{job="aspen", mode="all_failing"} and on (job, instance)
              aspen_raft_applied_index == on (job) group_left max by (job) (aspen_raft_applied_index)
          ) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No address of {{ $labels.service }} passes its health check."
          description: Either the service is down, or its check is wrong. Run aspen service list with the name of the service.

      - alert: AspenCheckDelayed
        expr: aspen_check_delayed{job="aspen"} == 1
        labels:
          severity: warning
        annotations:
          summary: "Failover is delayed or has stopped on {{ $labels.instance }}."
          description: The node lacks a quorum, or its writes are slow. Run aspen health on it to see which.

      - alert: AspenCheckUndecidable
        expr: |
          max by (job, service) (
            aspen_check_undecidable{job="aspen"} and on (job, instance)
              aspen_raft_applied_index == on (job) group_left max by (job) (aspen_raft_applied_index)
          ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} addresses of {{ $labels.service }} can't fail over, because too few voters can probe them."
          description: Run aspen service list with the name of the service to see why the voters abstain.

  - name: aspen-relay
    rules:
      - alert: AspenRelayDown
        expr: up{job="aspen-relay"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The NAT relay {{ $labels.instance }} is down."
          description: Nodes that have neither a direct path nor another relay can't reach each other.

      - alert: AspenRelayFull
        expr: max by (job, instance) (aspen_relay_clients) >= 0.9 * max by (job, instance) (aspen_relay_max_clients)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | printf \"%.0f\" }} clients and is close to its limit."
          description: The relay rejects clients beyond its limit. Raise --clients, or add another relay.
