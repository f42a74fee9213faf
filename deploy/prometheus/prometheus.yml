# Scrapes all members of an Aspen cluster. List two or three nodes below, and Prometheus discovers the rest from them.
# The alerting rules expect the job names aspen for members and aspen-relay for standalone NAT relays.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: aspen
    # Create this token with: aspen token create prometheus --read cluster
    authorization:
      credentials_file: /etc/prometheus/aspen-token
    http_sd_configs:
      - url: http://node-1.example:8080/v1/prometheus/members
        authorization:
          credentials_file: /etc/prometheus/aspen-token
      - url: http://node-2.example:8080/v1/prometheus/members
        authorization:
          credentials_file: /etc/prometheus/aspen-token

  # Standalone NAT relays (aspen relay --admin-addr …). A relay requires a token unless that address is loopback.
  - job_name: aspen-relay
    authorization:
      credentials_file: /etc/prometheus/aspen-token
    static_configs:
      - targets:
          - relay.example:3341
