#!/usr/bin/env bash
# Prints deploy/kubernetes/aspen.yaml, which is generated from the Helm chart. `make manifest` runs this script.
set -euo pipefail
cd "$(dirname "$0")/.."

command -v helm >/dev/null || { echo "This needs Helm 3 or newer on the PATH." >&2; exit 1; }

cat <<'HEADER'
# Three Aspen nodes with a nightly backup, for the namespace `default`. Before you apply this file, create the Secrets
# `aspen` and `aspen-tls` as described in docs/how-to/kubernetes.md.
#
# `make manifest` generates this file from deploy/helm/aspen. To change it, change the chart.
HEADER
# The manifest is public, so it refers to Secrets instead of containing them. Blank lines vary between Helm's versions.
helm template aspen deploy/helm/aspen --namespace default \
  --set existingSecret=aspen,tls.existingSecret=aspen-tls |
  grep --invert-match --regexp '^# Source: ' --regexp '^$' |
  sed 's/ *$//'
