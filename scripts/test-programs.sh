#!/usr/bin/env bash
# Installs the programs that tests use, as root on Debian. Elsewhere it names those that are missing; the tests that need
# them skip. Never fails.
set -euo pipefail

packages=(make python3 python3-venv git bind9-dnsutils bind9-utils knot-dnssecutils knot knot-dnsutils nsd bind9 unbound
  pebble lego curl ca-certificates procps openssl systemd dbus iproute2 mount util-linux nftables prometheus jq
  chromium-headless-shell etcd-server etcd-client pdns-server pdns-backend-sqlite3 nginx caddy haproxy ddclient inadyn
  kea-dhcp-ddns-server util-linux-extra)
command -v npm >/dev/null || packages+=(nodejs npm)

if ! command -v dpkg-query >/dev/null; then
  echo "Tests that need a program which isn't here are skipped (Debian's packages: ${packages[*]})."
  exit
fi
installed="$(dpkg-query --show --showformat='${db:Status-Status} ${Package}\n' "${packages[@]}" 2>/dev/null || true)"
missing=()
for package in "${packages[@]}"; do
  grep -qx "installed $package" <<<"$installed" || missing+=("$package")
done
((${#missing[@]})) || exit 0

if [[ $EUID -ne 0 ]] || ! command -v apt-get >/dev/null; then
  echo "Tests that need one of these packages are skipped; as root, make test installs them: ${missing[*]}"
  exit
fi
echo "Installing programs that tests use: ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# Their services would take ports that the machine needs: they neither start now nor at the next boot.
policy=/usr/sbin/policy-rc.d
if [[ ! -e $policy ]]; then
  trap 'rm -f "$policy"' EXIT
  install -m 755 /dev/stdin "$policy" <<<$'#!/bin/sh\nexit 101'
fi
apt-get update -qq >/dev/null || true
apt-get install -y -qq --no-install-recommends "${missing[@]}" </dev/null >/dev/null ||
  echo "Not all could be installed; tests that need them are skipped."
for package in "${missing[@]}"; do
  case "$package" in
    nginx | caddy | haproxy | ddclient | inadyn | kea-dhcp-ddns-server) systemctl --quiet disable "$package" 2>/dev/null || true ;;
  esac
done
