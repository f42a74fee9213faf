"""DNSSEC (RFC 4033, RFC 4034, RFC 4035): keys, rollovers, signing, denial of existence and verification.

This package does no I/O. `aspen.zones.dnssec` decides when to sign zones and roll their keys.
"""
