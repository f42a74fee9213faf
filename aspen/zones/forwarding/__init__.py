"""Manages the rules of conditional forwarding, which `aspen.nameserver.upstream` follows."""
