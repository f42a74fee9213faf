"""A PowerDNS-compatible HTTP API for the features that Aspen supports. See docs/reference/powerdns-api.md."""
