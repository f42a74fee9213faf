"""Helpers for the tests of health-checked addresses."""
