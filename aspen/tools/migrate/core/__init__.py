"""Translates the configuration of other servers into a `ServerDescription`, and compares zones. Sans-IO."""
