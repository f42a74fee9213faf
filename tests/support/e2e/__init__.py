"""Helpers for the tests in `tests/e2e`."""
