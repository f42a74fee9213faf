#!/usr/bin/env bash
# Boots systemd as PID 1 of an isolated machine:
#
#   unshare -mpfCui --kill-child boot.sh WORK INSTALLED PACKAGES SOURCES BASE
#
# The root file system is an in-memory overlay of BASE, which is usually the host's. INSTALLED (possibly
# empty) is layered on top, PACKAGES holds the program's dependencies, and SOURCES is the checkout to install
# from. The network namespace is the caller's. If the directory WORK/disk exists, it holds the overlay
# instead, so that the machine can boot again with its files.
set -euo pipefail
work="$1" installed="$2" packages="$3" sources="$4" base="$5"
root="$work/root"

mount --make-rprivate /
mkdir -p "$root" "$work/memory"
mount -t tmpfs tmpfs "$work/memory"
disk="$work/disk"
[[ -d "$disk" ]] || disk="$work/memory"
is_first_boot=false
if [[ ! -d "$disk/upper" ]]; then
  is_first_boot=true
  mkdir "$disk/upper" "$disk/work"
  cp -a "$installed/." "$disk/upper/"
fi
mount -t overlay overlay -o "lowerdir=$base,upperdir=$disk/upper,workdir=$disk/work" "$root"
mkdir -p "$root/opt/packages" "$root/usr/src/aspen"
# PACKAGES also holds the Aspen that runs the tests. Hide it, so that the machine has only the one it installs.
mkdir "$work/memory/packages" "$work/memory/packages-work"
mount -t overlay overlay -o "lowerdir=$packages,upperdir=$work/memory/packages,workdir=$work/memory/packages-work" \
  "$root/opt/packages"
rm -rf "$root"/opt/packages/aspen "$root"/opt/packages/aspen_*
mount -o remount,bind,ro "$root/opt/packages"
mount --bind -o ro "$sources" "$root/usr/src/aspen"
# Protect the host's kernel settings. The units detect that they can't be changed and skip them.
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs tmpfs "$root/run"
mount -t tmpfs tmpfs "$root/tmp"
mount --rbind /dev "$root/dev"
ip link set lo up

# Container images have a policy that keeps packages from starting or stopping their services. Servers have none.
rm -f "$root/usr/sbin/policy-rc.d"
if $is_first_boot; then
  # Don't start any of the host's services.
  rm -rf "$root"/etc/systemd/system/*
  : >"$root/etc/machine-id"
fi
cat >"$root/etc/systemd/system/test.target" <<'UNIT'
[Unit]
Requires=sysinit.target dbus.socket
After=sysinit.target dbus.socket
UNIT
if [[ -e "$root/usr/local/lib/sysusers.d/aspen.conf" ]]; then
  chroot "$root" systemd-sysusers /usr/local/lib/sysusers.d/aspen.conf
  chroot "$root" systemd-tmpfiles --create /usr/local/lib/tmpfiles.d/aspen.conf
fi
exec env -i container=test PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
  chroot "$root" /lib/systemd/systemd --system --unit=test.target --log-target=journal --show-status=0
