"""Helpers for the tests in `tests/lab`."""
