"""Relays: carrying the datagrams of nodes that can't reach each other. Guide: docs/cluster.md."""
