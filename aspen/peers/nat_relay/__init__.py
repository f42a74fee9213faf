"""NAT relays, which forward datagrams between nodes that cannot reach each other directly.

See docs/how-to/discovery.md for how to run and use one.
"""
