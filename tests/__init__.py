"""The test suite. Helpers are in `tests.support`."""
