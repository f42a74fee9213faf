"""Helpers for the tests in `tests/transport/tls`."""
