"""Helpers for the tests in `tests/peers`."""
