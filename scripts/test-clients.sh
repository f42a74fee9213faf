#!/usr/bin/env bash
# Installs the third-party Python programs that tests run as clients: certbot, octoDNS, lexicon, Ansible and dnsviz.
# They get an environment of their own, so that their dependencies can't conflict with Aspen's.
#
#   test-clients.sh VENV FOLDER    VENV is the development environment; tests find the programs in FOLDER/programs
set -euo pipefail

venv=$1
folder=$2
cd "$(dirname "$0")/.."

rm -rf "$folder"
"$venv/bin/python" -m venv "$folder"
CONSTRAINTS=$PWD/tests/clients.txt scripts/install-packages.sh "$folder" --requirement tests/clients.txt

# dnsviz deep-copies enum members that dnspython creates on demand, which fails in Debian 12's Python 3.11.2.
# Later versions of Python return the member itself.
site_packages=$(echo "$folder"/lib/python3*/site-packages)
echo 'import enum; enum.Enum.__deepcopy__ = lambda member, memo: member' >"$site_packages/enum_deepcopy.pth"

mkdir "$folder/programs"
for program in ansible certbot dnsviz lexicon octodns-sync; do
  ln -s "../bin/$program" "$folder/programs/"
done

# Debian has no package for Helm. If it is missing, the chart's tests are skipped.
if ! command -v helm >/dev/null && command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix "$(realpath "$folder")/helm" --channel conda-forge kubernetes-helm
  ln -s ../helm/bin/helm "$folder/programs/"
fi

# Nor has it one for oauth2-proxy, which only a test at full size needs.
if [[ -n ${FULL_SIZE:-} ]] && ! command -v oauth2-proxy >/dev/null && command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix "$(realpath "$folder")/oauth2-proxy" --channel conda-forge oauth2-proxy
  ln -s ../oauth2-proxy/bin/oauth2-proxy "$folder/programs/"
fi
