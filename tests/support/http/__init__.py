"""Helpers for testing HTTP routes."""
