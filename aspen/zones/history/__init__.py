"""Undo, and the expiry of a zone's history."""
