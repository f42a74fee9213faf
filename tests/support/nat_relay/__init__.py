"""Helpers for the tests in `tests/nat_relay`."""
