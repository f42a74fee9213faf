#!/usr/bin/env bash
# Installs the programs that only the nightly tests use. Tests find them in build/nightly/programs.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/test-programs.sh postgresql patroni python3-etcd nghttp2-client
mkdir -p build/nightly/programs

if ! command -v iroh-dns-server >/dev/null; then
  version=1.4.1
  folder=${XDG_CACHE_HOME:-$HOME/.cache}/aspen/iroh-dns-server-$version
  if [[ ! -x $folder/bin/iroh-dns-server ]]; then
    command -v cargo >/dev/null || { echo "Install iroh-dns-server, or Rust's cargo to build it."; exit 1; }
    echo "Building iroh-dns-server, which takes several minutes the first time."
    # The test compares answers and not speed, so a debug build will do.
    CARGO_PROFILE_DEV_DEBUG=false cargo install iroh-dns-server --version $version --locked --debug --root "$folder"
  fi
  ln -sf "$folder/bin/iroh-dns-server" build/nightly/programs/
fi

scripts/iroh-endpoint.sh

if command -v go >/dev/null; then
  go build -C tests/zones/primary/miekg -o "$PWD/build/miekg"
fi
