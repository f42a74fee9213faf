"""Nodes and other servers on virtual networks."""
