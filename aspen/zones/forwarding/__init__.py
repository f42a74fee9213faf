"""Manages the rules of conditional forwarding, which `aspen.dns.server.upstream` follows."""
