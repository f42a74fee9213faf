"""Helpers for the tests in `tests/soak`."""
