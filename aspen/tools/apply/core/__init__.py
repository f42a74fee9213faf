"""Descriptions, their text forms, and the plan between two of them, without any I/O."""
