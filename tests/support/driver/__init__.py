"""Raft members in this process, with real stores and an in-memory network."""
