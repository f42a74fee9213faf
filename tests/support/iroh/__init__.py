"""Real iroh programs, and what they wrote."""
