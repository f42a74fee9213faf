"""DNSSEC management: enabling it, key rollovers, signature renewal, and status."""
