"""Connects the sans-IO Raft core to a real node's event loop, disk and network.

The rest of the node uses Raft through `cluster.Consensus`.
"""
