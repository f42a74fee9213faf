"""Helpers for testing how nodes find and join each other."""
