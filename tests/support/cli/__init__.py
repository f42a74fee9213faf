"""Helpers for the tests in `tests/cli`."""
