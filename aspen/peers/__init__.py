"""Authenticated connections between nodes.

All protocols between nodes share one QUIC endpoint on one UDP port (`endpoint`). Each protocol has a
`channel`, which keeps a `link` to every peer that it sends to. Peers authenticate each other with their
identity keys and the cluster secret (`handshake`).

QUIC in Python is expensive, so members send Raft frames and snapshots over an encrypted TCP connection on the
same port number when they can (`tcp`, `records`), and fall back to QUIC when they cannot. A peer that has no
direct path is reached through a NAT relay (`aspen.peers.nat_relay`).
"""
