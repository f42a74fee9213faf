"""Zone editing: record changes, imports, undo, ALIAS records, and signing of changes."""
