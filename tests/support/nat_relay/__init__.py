"""Helpers for the tests in `tests/peers/nat_relay`."""
