"""Counts queries and summarizes the counts, without any I/O."""
