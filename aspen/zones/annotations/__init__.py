"""Comments, disabled records and verbatim texts, in edits and imports."""
