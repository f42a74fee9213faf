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
  - index.md
  - tutorials/getting-started.md
  - how-to/dashboard.md
  - Run it:
      - how-to/install.md
      - how-to/backup.md
      - how-to/membership.md
      - reference/configuration.md
      - explanation/security.md
      - reference/metrics.md
      - explanation/performance.md
  - What it serves:
      - how-to/zones.md
      - reference/powerdns-api.md
      - how-to/powerdns-clients.md
      - how-to/dnssec.md
      - reference/dns.md
      - how-to/pkarr.md
      - how-to/kv.md
      - how-to/migrate.md
  - Reference:
      - reference/cli.md
      - reference/http-api.md
  - The code:
      - explanation/architecture.md
      - contributing.md
