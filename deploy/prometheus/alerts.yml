# When to be told of an Aspen cluster (docs/reference/metrics.md has the metrics). One cluster in one job called aspen; with
# several, give each a label in the scrape configuration, and sum by it.
#
# critical: somebody should look now. warning: today.
groups:
  - name: aspen-cluster
    rules:
      - alert: AspenNodeDown
        expr: up{job="aspen"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: A majority of the members must be up. See its log, and /healthz.

      - alert: AspenNoLeader
        expr: (sum by (job) (aspen_raft_role{job="aspen", role="leader"}) or sum by (job) (up{job="aspen"} * 0)) < 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The cluster has no leader.
          description: Nothing can be written. Nodes go on answering DNS from their copies, which grow old.

      - alert: AspenNodeWithoutLeader
        expr: aspen_raft_leader_id{job="aspen"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} knows no leader."
          description: It is cut off from the others, or removed (aspen cluster status).

      - alert: AspenElections
        expr: sum by (job) (increase(aspen_raft_elections_total{job="aspen"}[10m])) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} elections in ten minutes."
          description: Nodes or the network between them are too slow for the election timeout (profile, election_timeout_min_ms), or a node is restarted again and again.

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
          summary: "Node {{ $labels.peer }} lacks {{ $value | printf \"%.0f\" }} entries of the log."
          description: It is down, cut off, or too slow to keep up.

      - alert: AspenApplyLags
        expr: aspen_raft_commit_index{job="aspen"} - aspen_raft_applied_index{job="aspen"} > 1000
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | printf \"%.0f\" }} committed entries to apply."
          description: Its disk or its processor is too slow; aspen_raft_fsync_seconds and aspen_raft_apply_seconds tell which.

      - alert: AspenStateDiverged
        expr: max by (job, member) (aspen_state_diverged{job="aspen"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "The data of node {{ $labels.member }} differs from that of the majority."
          description: It may serve wrong answers. Save its data directory, remove the member, and join it anew.

      - alert: AspenStateSplit
        expr: max by (job) (aspen_state_split{job="aspen"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The members' data differs, and no majority agrees.
          description: Start all members, then run aspen cluster check to see which one differs.

      - alert: AspenWritesFail
        expr: sum by (instance, reason) (rate(aspen_raft_proposal_failures_total{job="aspen"}[5m])) > 0.1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Writes to {{ $labels.instance }} fail: {{ $labels.reason }}."
          description: no_leader and overloaded were not done; of outcome_unknown it is not known; no_room is a full disk.

  - name: aspen-dns
    rules:
      - alert: AspenStaleDns
        expr: aspen_raft_last_contact_seconds{job="aspen"} > 60 or aspen_raft_last_contact_seconds{job="aspen"} < 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} answers DNS from an old copy."
          description: It has not heard from a leader for a minute (-1 is never), and marks or refuses its answers (stale_answers).

      - alert: AspenDnsFails
        expr: |
          sum by (instance) (rate(aspen_dns_queries_total{job="aspen", rcode="SERVFAIL"}[5m]))
            / sum by (instance) (rate(aspen_dns_queries_total{job="aspen"}[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all queries with SERVFAIL."
          description: Its copy can't be read, is too old, or a zone's read barrier finds no leader.

      - alert: AspenDnsSlow
        expr: histogram_quantile(0.99, sum by (le, instance, transport) (rate(aspen_dns_response_seconds_bucket{job="aspen"}[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for answers over {{ $labels.transport }} (99th percentile)."
          description: Look-ups in the DHT and zones with read barriers take long by themselves; else the machine is overloaded.

      - alert: AspenWorkerRestarts
        expr: increase(aspen_dns_worker_restarts_total{job="aspen"}[15m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "UDP workers of {{ $labels.instance }} end again and again."
          description: Its log says why each of them ended.

      - alert: AspenRateLimited
        expr: |
          sum by (instance, limit) (rate(aspen_pkarr_rate_limited_total{job="aspen"}[5m])) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | printf \"%.0f\" }} requests a second ({{ $labels.limit }})."
          description: A client publishes or asks too often, or the limit is too low for those you have ([pkarr]).

      - alert: AspenResponsesLimited
        expr: sum by (instance) (rate(aspen_dns_udp_limited_total{job="aspen"}[5m])) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} holds back {{ $value | printf \"%.0f\" }} DNS answers a second."
          description: Somebody sends it queries under forged addresses (response rate limiting, rrl_rate).

  - name: aspen-machine
    rules:
      - alert: AspenFsyncSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(aspen_raft_fsync_seconds_bucket{job="aspen"}[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to make a write durable (99th percentile)."
          description: Every write waits for the faster half of the members' disks.

      - alert: AspenClockWrong
        expr: >-
          abs(aspen_clock_skew_seconds{job="aspen"}) + aspen_clock_uncertainty_seconds{job="aspen"}
          + aspen_clock_stored_ahead_seconds{job="aspen"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sees clocks that differ by {{ $value | humanizeDuration }}."
          description: Check NTP on the members. `aspen health` on this one says which clock is wrong.

      - alert: AspenDiskNearlyFull
        expr: aspen_store_disk_free_bytes{job="aspen"} / aspen_store_disk_bytes{job="aspen"} < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} are free."
          description: Without room a node answers, but promises nothing, and another must lead.

      - alert: AspenStoreNearlyFull
        expr: (aspen_store_used_bytes{job="aspen"} - aspen_store_free_bytes{job="aspen"}) / aspen_store_map_bytes{job="aspen"} > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The store of {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of what it can grow to."
          description: At its full size no write succeeds. aspen_store_table_bytes tells what takes the room.

      - alert: AspenPacketsEvicted
        expr: increase(aspen_pkarr_evicted_total{job="aspen"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The packet store is full, and {{ $labels.instance }} evicts packets."
          description: A flood of new keys loses its own packets. If these are real users, raise max_packets or max_mib.

      - alert: AspenDhtRepublishLate
        expr: aspen_dht_republish_interval_seconds{job="aspen"} > 7200
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports that republishing to the DHT takes {{ $value | humanizeDuration }}."
          description: The DHT drops packets after two hours. Check that the leader reaches it, or raise dht_publish_per_sec.

      - alert: AspenFilesNearlyAllOpen
        expr: process_open_fds{job="aspen"} / process_max_fds{job="aspen"} > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the files open that it may."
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
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          description: ACME and self-signed certificates should have been renewed by now. The log says why they weren't.

      - alert: AspenAcmeOrderFails
        expr: aspen_acme_last_order_failed{job="aspen"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The cluster of {{ $labels.instance }} can't get a certificate from its CA."
          description: The leader logs the reason as "no certificate".

      - alert: AspenCertificateLacksNames
        expr: aspen_acme_uncovered_names{job="aspen"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no certificate from the CA for {{ $value }} of its names."
          description: Clients reject it. Run aspen health, and check that the leader has the same ACME settings.

      - alert: AspenSignaturesExpire
        expr: aspen_zones_presigned_not_after_timestamp_seconds{job="aspen"} - time() < 3 * 86400
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "Signatures of a presigned zone end in {{ $value | humanizeDuration }}."
          description: Import the zone again as its signer has signed it anew. aspen health names it.

      - alert: AspenSignaturesNotRenewed
        expr: aspen_zones_not_renewed{job="aspen"} > 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} can't renew the signatures of {{ $value }} zones."
          description: Its log says why. Resolvers refuse the zones when the signatures have expired, ten days later.

  - name: aspen-relay
    rules:
      - alert: AspenRelayDown
        expr: up{job="aspen-relay"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The relay {{ $labels.instance }} does not answer."
          description: Nodes that reach each other through no other relay, and not directly, are cut off.

      - alert: AspenRelayFull
        expr: max by (job, instance) (aspen_relay_clients) >= 0.9 * max by (job, instance) (aspen_relay_max_clients)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | printf \"%.0f\" }} clients, nearly all that it takes."
          description: Nodes beyond that are refused (full). Raise --clients, or give the nodes another relay.
