"""Adds signatures to zone changes. The life cycle of keys is in `aspen.zones.dnssec`."""
