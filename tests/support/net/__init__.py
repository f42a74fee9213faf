"""Helpers for the tests in `tests/net`."""
