#!/usr/bin/env bash
# Installs into a virtual environment, in the versions of constraints.txt: `install-packages.sh VENV ARGUMENT…`, with
# arguments that pip and uv both have. uv needs a fifth of pip's time; pip does it where uv can't.
set -euo pipefail

venv=$1
shift
constraints=${CONSTRAINTS:-"$(cd "$(dirname "$0")/.." && pwd)/constraints.txt"}
export PIP_CONSTRAINT=$constraints PIP_BUILD_CONSTRAINT=$constraints PIP_DISABLE_PIP_VERSION_CHECK=1
# An editable install compiles nothing (pyproject.toml): it needs no compiler's packages.
export HATCH_BUILD_NO_HOOKS=true

# uv reads none of pip's settings. Some have a counterpart; with the others, pip does the work.
settings="$("$venv/bin/pip" config list)"
with_uv() {
  ! grep -qE "^[^=]*(index|proxy|trusted-host|client-cert|keyring)[^=]*=|^[^:=]+find-links=" <<<"$settings" || return 1
  "$venv/bin/pip" install --quiet --only-binary :all: uv || return 1
  local certificates
  certificates="$(sed -n "s/^[^=]*\.cert='\(.*\)'$/\1/p" <<<"$settings" | head -n 1)"
  [[ -z $certificates ]] || export SSL_CERT_FILE=$certificates
  UV_CONSTRAINT=$constraints UV_BUILD_CONSTRAINT=$constraints UV_FIND_LINKS="$(tr " " , <<<"${PIP_FIND_LINKS:-}")" \
    "$venv/bin/uv" pip install --quiet --python "$venv/bin/python" "$@"
}

with_uv "$@" || "$venv/bin/pip" install --quiet "$@"
