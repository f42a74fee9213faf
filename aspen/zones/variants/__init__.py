"""The changes to the variants of zones."""
