"""Helpers for the tests in `tests/state`."""
