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
  - start.md
  - dashboard.md
  - Run it:
      - operating.md
      - backup.md
      - cluster.md
      - configuration.md
      - security.md
      - metrics.md
      - performance.md
  - What it serves:
      - zones.md
      - powerdns-api.md
      - powerdns-clients.md
      - dnssec.md
      - dns.md
      - pkarr.md
      - kv.md
      - migrating.md
  - Reference:
      - cli.md
      - http-api.md
  - The code:
      - architecture.md
      - hacking.md
