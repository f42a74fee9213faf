"""The HTTP API of PowerDNS, as far as Aspen has what it names (docs/reference/powerdns-api.md)."""
