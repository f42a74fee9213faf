#!/usr/bin/env bash
# Builds the iroh endpoint that the tests of the relay run. They find it in build/nightly/programs.
set -euo pipefail
cd "$(dirname "$0")/.."

command -v cargo >/dev/null || { echo "Install Rust's cargo, to build an iroh endpoint."; exit 1; }
folder=${XDG_CACHE_HOME:-$HOME/.cache}/aspen/iroh-endpoint
cargo build --quiet --manifest-path tests/support/iroh/endpoint/Cargo.toml --target-dir "$folder"
mkdir -p build/nightly/programs
ln -sf "$folder/debug/iroh-endpoint" build/nightly/programs/
