# Scrapes all members of an Aspen cluster. List two or three nodes below, and Prometheus discovers the rest from them.
# The alerting rules expect the job names aspen for members and aspen-relay for standalone NAT relays.
# See docs/how-to/production.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: aspen
    # Create this token with: aspen token create prometheus --read cluster
    authorization:
      type: Bearer
      credentials_file: /etc/prometheus/aspen-token
    # Replace these URLs. With https://…:8443, the members are scraped over HTTPS too. Plain HTTP exposes the token, so
    # use it only on an encrypted network. Keep `type: Bearer`, without which Prometheus 2.42 isn't authorized here.
    http_sd_configs:
      - url: http://node-1.example:8080/v1/prometheus/members
        authorization:
          type: Bearer
          credentials_file: /etc/prometheus/aspen-token
      - url: http://node-2.example:8080/v1/prometheus/members
        authorization:
          type: Bearer
          credentials_file: /etc/prometheus/aspen-token

  # Relays by themselves, outside a node (aspen relay --admin-addr …). Delete this job if you have none.
  # A relay requires its own admin token unless that address is loopback.
  - job_name: aspen-relay
    authorization:
      type: Bearer
      credentials_file: /etc/prometheus/aspen-token
    static_configs:
      - targets:
          - relay.example:3341
