#!/bin/sh
# Keeps NSD in sync with a catalog zone (RFC 9432). NSD 4.9 and later can do this natively. Run it every minute:
#
#   nsd-catalog.sh catalog.example 192.0.2.1 5300 /etc/nsd/transfer.key members
#
# This transfers the catalog from 192.0.2.1, port 5300, and adds or removes zones that use the pattern `members` in
# nsd.conf. The key file is the output of `aspen zone key add`. Requires dig, and `control-enable: yes` in nsd.conf.
set -eu
export LC_ALL=C
catalog=${1%.}
server=$2
port=$3
key=$4
pattern=$5
state=${STATE_DIRECTORY:-/var/lib/nsd}/$catalog
control() { nsd-control -c "${NSD_CONF:-/etc/nsd/nsd.conf}" "$@"; }

dig "@$server" -p "$port" -k "$key" "$catalog" AXFR +noall +answer >"$state.answer"
# A complete AXFR starts and ends with the SOA record.
if [ "$(awk '$4 == "SOA"' "$state.answer" | wc -l)" != 2 ]; then
  echo "$0: $server didn't transfer all of $catalog" >&2
  exit 1
fi
# List each member zone with its unique ID. A zone that was deleted and recreated has a new ID, and may have a lower
# serial, so its transfer is forced below.
awk -v under=".zones.$catalog." '$4 == "PTR" && substr($1, index($1, ".")) == under { sub(/\.$/, "", $5); print $5, $1 }' \
  "$state.answer" | sort >"$state.new"
touch "$state.known"
cut -d " " -f 1 "$state.new" | sort >"$state.wanted"
control zonestatus | awk -v pattern="$pattern" '$1 == "zone:" { zone = $2 }
  $1 == "pattern:" && $2 == pattern { print zone }' | sort >"$state.there"

comm -23 "$state.there" "$state.wanted" | control delzones
comm -13 "$state.there" "$state.wanted" | sed "s/\$/ $pattern/" | control addzones
comm -13 "$state.known" "$state.new" | while read -r zone _; do control force_transfer "$zone"; done
mv "$state.new" "$state.known"
