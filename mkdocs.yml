# The documentation as a site: make docs. Warnings are errors; nothing is fetched from other hosts.
site_name: Aspen
site_description: A Raft-replicated DNS, pkarr and key-value server
docs_dir: docs
site_dir: build/docs
use_directory_urls: false

theme:
  name: material
  font: false
  features:
    - navigation.sections
    - navigation.top
    - content.code.copy
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}

extra_css: [site.css]

plugins:
  - search

markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

extra:
  generator: false

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Aspen: index.md
  - Tutorials:
      - Getting started: tutorials/getting-started.md
      - Serve a public domain: tutorials/public-domain.md
      - Run a pkarr relay for iroh: tutorials/iroh.md
  - How-to guides:
      - Operate:
          - Install Aspen: how-to/install.md
          - Set up a production cluster: how-to/production.md
          - Run with Docker: how-to/docker.md
          - Run on Kubernetes: how-to/kubernetes.md
          - Replace, add and remove nodes: how-to/membership.md
          - Connect nodes across networks and NAT: how-to/discovery.md
          - Deploy across regions: how-to/multi-region.md
          - Back up and restore: how-to/backup.md
          - Upgrade and roll back: how-to/upgrade.md
          - Get notified of problems: how-to/notifications.md
          - Troubleshoot: how-to/troubleshoot.md
          - Tune performance: how-to/tune.md
          - Use the dashboard and watch queries: how-to/dashboard.md
      - Secure:
          - Control access and audit changes: how-to/access-control.md
          - Set up single sign-on: how-to/single-sign-on.md
          - Rotate secrets and leaked tokens: how-to/rotate-secrets.md
          - Serve encrypted DNS: how-to/encrypted-dns.md
          - Run behind a proxy or load balancer: how-to/proxies.md
      - DNS:
          - Create and edit zones: how-to/zones.md
          - Undo changes and edit in bulk: how-to/bulk-changes.md
          - Keep DNS in git: how-to/dns-in-git.md
          - Sign zones with DNSSEC: how-to/dnssec.md
          - Fail over with health checks: how-to/failover.md
          - Serve split-horizon DNS and private zones: how-to/split-horizon.md
          - Run as a hidden primary: how-to/hidden-primary.md
          - Serve secondary zones and catalogs: how-to/secondary-zones.md
          - Accept dynamic updates: how-to/dynamic-updates.md
          - Use PowerDNS clients: how-to/powerdns-clients.md
          - Forward other names: how-to/forwarding.md
          - Put a resolver in front: how-to/resolvers.md
      - Migrate:
          - Migrate from BIND, PowerDNS and other servers: how-to/migrate-bind.md
          - Migrate from iroh-dns-server: how-to/migrate-iroh.md
          - Migrate from Consul or etcd: how-to/migrate-consul-etcd.md
      - Applications:
          - Publish pkarr records: how-to/pkarr.md
          - Register services: how-to/services.md
          - Use keys, locks and leases: how-to/kv.md
          - Build a Python application: how-to/python-application.md
  - Reference:
      - Interfaces:
          - Command line: reference/cli.md
          - Configuration: reference/configuration.md
          - HTTP API: reference/http-api.md
          - Python API: reference/python-api.md
          - PowerDNS API: reference/powerdns-api.md
          - Dashboard: reference/dashboard.md
      - Data and protocols:
          - Zones: reference/zones.md
          - Records and zone files: reference/zone-files.md
          - The DNS directory: reference/dns-directory.md
          - DNSSEC: reference/dnssec.md
          - DNS server: reference/dns.md
          - Zone transfers and dynamic updates: reference/transfers.md
          - pkarr relay: reference/pkarr-relay.md
          - Key-value store and services: reference/kv.md
          - Idempotency keys: reference/idempotency.md
          - Migration: reference/migration.md
      - Operation:
          - The setup command: reference/setup.md
          - Cluster and service: reference/cluster.md
          - Containers: reference/containers.md
          - Access control and audit log: reference/access.md
          - TLS and proxies: reference/tls-and-proxies.md
          - Health: reference/health.md
          - Metrics: reference/metrics.md
          - Data directory: reference/data-directory.md
      - General:
          - Limits: reference/limits.md
          - Compatibility: reference/compatibility.md
          - Feature levels: reference/feature-levels.md
          - Glossary: reference/glossary.md
  - Explanation:
      - Consistency: explanation/consistency.md
      - Security model: explanation/security.md
      - Health checks: explanation/health-checks.md
      - Front-end workers: explanation/front-end.md
      - Performance: explanation/performance.md
  - Development:
      - Contributing: contributing.md
      - Architecture: explanation/architecture.md
