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
  - Home: index.md
  - Tutorials:
      - Getting started: tutorials/getting-started.md
      - Serve a public domain: tutorials/public-domain.md
  - How-to guides:
      - Run a cluster:
          - Install: how-to/install.md
          - Production cluster: how-to/production.md
          - Run in containers: how-to/containers.md
          - Add and remove members: how-to/membership.md
          - Configure peer discovery: how-to/discovery.md
          - Deploy across regions: how-to/multi-region.md
          - Back up and restore: how-to/backup.md
          - Upgrade: how-to/upgrade.md
          - Troubleshoot: how-to/troubleshoot.md
          - Tune performance: how-to/tune.md
          - Use the command line: how-to/command-line.md
          - Use the dashboard: how-to/dashboard.md
          - Put a resolver in front: how-to/resolvers.md
          - Migrate from another server: how-to/migrate.md
      - Secure a cluster:
          - Control access: how-to/access-control.md
          - Rotate secrets: how-to/rotate-secrets.md
          - Run behind a reverse proxy: how-to/reverse-proxy.md
          - Keep client addresses behind a load balancer: how-to/load-balancer.md
          - Dashboard proxies and single sign-on: how-to/dashboard-proxy.md
          - Serve encrypted DNS: how-to/encrypted-dns.md
      - Manage DNS zones:
          - Create and edit zones: how-to/zones.md
          - Manage reverse DNS: how-to/reverse-dns.md
          - Change many records at once: how-to/bulk-changes.md
          - Review and undo changes: how-to/zone-history.md
          - Read the audit log: how-to/audit-log.md
          - Sign zones with DNSSEC: how-to/dnssec.md
          - Roll over DNSSEC keys: how-to/key-rollover.md
          - Fail over with health checks: how-to/failover.md
          - Serve split-horizon DNS: how-to/split-horizon.md
          - Keep a zone private: how-to/private-zones.md
          - Run as a hidden primary: how-to/hidden-primary.md
          - Serve secondary zones: how-to/secondary-zones.md
          - Accept dynamic updates: how-to/dynamic-updates.md
          - Use PowerDNS clients: how-to/powerdns-clients.md
          - Forward other names: how-to/forwarding.md
      - Build applications:
          - Publish pkarr records: how-to/pkarr.md
          - Run a public relay for iroh: how-to/iroh.md
          - Register services: how-to/services.md
          - Use the key-value store: how-to/kv.md
  - Reference:
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - HTTP API: reference/http-api.md
      - Python API: reference/python-api.md
      - PowerDNS API: reference/powerdns-api.md
      - Migration from BIND: reference/bind-migration.md
      - pkarr relay: reference/pkarr-relay.md
      - DNS protocol support: reference/dns.md
      - Zone files and record syntax: reference/zone-files.md
      - Migration: reference/migration.md
      - Metrics: reference/metrics.md
      - Data directory: reference/data-directory.md
      - Glossary: reference/glossary.md
  - Explanation:
      - Consistency: explanation/consistency.md
      - Front-end workers: explanation/front-end.md
      - Health checks: explanation/health-checks.md
      - Variants: explanation/variants.md
      - Security model: explanation/security.md
      - Performance: explanation/performance.md
      - Architecture: explanation/architecture.md
  - Contributing: contributing.md
