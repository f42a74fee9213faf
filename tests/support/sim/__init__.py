"""Helpers for the tests in `tests/sim`."""
