"""The I/O around the sans-IO core on a real node: event loop, log files, writer thread, transport, snapshots.

The rest of the node uses Raft through `cluster.Consensus`.
"""
