#!/usr/bin/env bash
# Installs the external programs that the tests use, if run as root on Debian. Otherwise it only lists the missing
# packages, and the tests that need them are skipped. The script never fails. Its arguments are further packages.
set -euo pipefail

packages=(make python3 python3-venv git bind9-dnsutils bind9-utils knot-dnssecutils knot knot-dnsutils nsd bind9 unbound
  pebble lego curl ca-certificates procps openssl systemd dbus iproute2 mount util-linux nftables prometheus jq
  chromium-headless-shell etcd-server etcd-client pdns-server pdns-backend-sqlite3 nginx caddy haproxy ddclient inadyn
  kea-dhcp-ddns-server dnsperf dnsdist util-linux-extra python3-libtorrent)
packages+=(man-db zsh fish "$@")

if ! command -v dpkg-query >/dev/null; then
  echo "Tests are skipped if a program that they need is missing. The Debian packages are: ${packages[*]}"
  exit
fi
installed="$(dpkg-query --show --showformat='${db:Status-Status} ${Package}\n' "${packages[@]}" 2>/dev/null || true)"
missing=()
for package in "${packages[@]}"; do
  grep -qx "installed $package" <<<"$installed" || missing+=("$package")
done
((${#missing[@]})) || exit 0

if [[ $EUID -ne 0 ]] || ! command -v apt-get >/dev/null; then
  echo "Some tests will be skipped. Run scripts/test-programs.sh as root to install these packages: ${missing[*]}"
  exit
fi
echo "Installing programs that tests use: ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# Keep the packages' services from starting, now or at the next boot, because they would occupy ports.
policy=/usr/sbin/policy-rc.d
if [[ ! -e $policy ]]; then
  trap 'rm -f "$policy"' EXIT
  install -m 755 /dev/stdin "$policy" <<<$'#!/bin/sh\nexit 101'
fi
apt-get update -qq >/dev/null || true
apt-get install -y -qq --no-install-recommends "${missing[@]}" </dev/null >/dev/null ||
  echo "Some packages could not be installed; tests that need them are skipped."
for package in "${missing[@]}"; do
  case "$package" in
    nginx | caddy | haproxy | dnsdist | ddclient | inadyn | kea-dhcp-ddns-server | postgresql | patroni)
      systemctl --quiet disable "$package" 2>/dev/null || true
      ;;
  esac
done
