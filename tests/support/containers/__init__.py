"""Helpers for the tests in `tests/containers`."""
