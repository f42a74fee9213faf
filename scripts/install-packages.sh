#!/usr/bin/env bash
# Installs packages into a virtual environment, pinned to the versions in constraints.txt.
# It uses uv, which is about five times faster than pip, and falls back to pip if uv can't be used.
#
#   install-packages.sh VENV ARGUMENT…    the arguments must be valid for both `pip install` and `uv pip install`
set -euo pipefail

venv=$1
shift
"$venv/bin/python" -c 'import sys; sys.exit(sys.version_info < (3, 15))' ||
  { echo "$venv has a Python older than 3.15. Run \`make clean\`, and try again." >&2; exit 1; }
checkout=$(cd "$(dirname "$0")/.." && pwd)
constraints=${CONSTRAINTS:-$checkout/constraints.txt}
# `make run` and `make test` write nothing outside the checkout, so the caches of pip and uv are inside it.
export XDG_CACHE_HOME=$checkout/build/cache
export PIP_CONSTRAINT=$constraints PIP_BUILD_CONSTRAINT=$constraints PIP_DISABLE_PIP_VERSION_CHECK=1
# Editable installs are not compiled, so skip the build hook and its dependencies.
export HATCH_BUILD_NO_HOOKS=true

# uv ignores pip's configuration. Translate the settings that have an equivalent, and use pip if any others are set.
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
