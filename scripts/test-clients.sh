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

mkdir "$folder/programs"
for program in ansible certbot dnsviz lexicon octodns-sync; do
  ln -s "../bin/$program" "$folder/programs/"
done

# Debian has no packages for these. Without micromamba, their tests run only if they are on the PATH.
if command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix "$(realpath "$folder")/conda" --channel conda-forge \
    kubernetes-helm ntfy oauth2-proxy traefik
  for program in helm ntfy oauth2-proxy traefik; do
    ln -s "../conda/bin/$program" "$folder/programs/"
  done
fi
