"""Moves an iroh-dns-server into a cluster.

`config` parses the server's configuration, and `settings` translates it into a node's. `store` reads the
stored packets, and `certificate` the certificate. `prepare` checks all of these without a node.
`apply` then creates a zone for each origin (`zones`), and copies the packets (`packets`).
"""
