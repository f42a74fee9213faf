"""The pkarr relay: its HTTP routes, write pipeline and publishing policy."""
