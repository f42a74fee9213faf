"""Helpers that compare a release with the current code."""
