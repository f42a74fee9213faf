"""Helpers for testing DNS and zones."""
