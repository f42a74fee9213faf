"""Everything that changes zones: editing, DNSSEC management, and the primary and secondary roles.

Queries are answered by `aspen.dns`, which only reads zones.
"""
