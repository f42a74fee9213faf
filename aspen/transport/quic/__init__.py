"""Runs aioquic, for the connections between members and for DNS over QUIC."""
