"""Edits zones: record changes, imports, undo, ALIAS records, and the signatures that changes need."""
