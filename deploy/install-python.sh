#!/usr/bin/env bash
# Installs conda-forge's build of the Python that Aspen needs, for systems that don't have it. It needs micromamba.
#
#   install-python.sh FOLDER    the interpreter is FOLDER/bin/python3; an earlier installation there is replaced
#
# With DESTDIR, the files are staged below that directory, and will run from FOLDER.
set -euo pipefail
umask 022

[[ $# == 1 && $1 == /?* ]] || { echo "usage: $0 FOLDER, which must be an absolute path" >&2; exit 2; }
command -v micromamba >/dev/null || { echo "Install micromamba, which downloads Python from conda-forge." >&2; exit 1; }
version="$(<"$(dirname "$0")/../.python-version")"
staged="${DESTDIR:-}$1"

# --quiet would also hide the errors.
micromamba create --yes --always-copy --prefix "$staged" --relocate-prefix "$1" \
  --override-channels --channel conda-forge "python=$version" >/dev/null

# Use the system's certificate authorities, which its administrator maintains, instead of conda-forge's list.
rm -r "$staged"/ssl/{cacert.pem,cert.pem,certs}
ln -s /etc/ssl/certs/ca-certificates.crt "$staged/ssl/cert.pem"
ln -s /etc/ssl/certs "$staged/ssl/certs"
