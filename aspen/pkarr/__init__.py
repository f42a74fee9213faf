"""pkarr (Public Key Addressable Resource Records): DNS records that are signed with an Ed25519 key.

This package contains the packet format, the pkarr relay, and clients for other relays and the BitTorrent DHT.
"""
