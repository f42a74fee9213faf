"""Helpers for testing commands, and the blocks of the manual."""
