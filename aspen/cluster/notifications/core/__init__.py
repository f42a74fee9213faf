"""Decides which notifications are due, and what they say, without any I/O."""
