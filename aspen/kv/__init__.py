"""Routes of the key-value store: keys, transactions, leases, watches."""
