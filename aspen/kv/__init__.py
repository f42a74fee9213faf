"""The key-value store's HTTP API (keys, transactions, leases, watches and services), and lease timing."""
