"""Relays: carrying the datagrams of nodes that can't reach each other. Guide: docs/how-to/membership.md."""
