"""`aspen kv`: the key-value store, and commands that run under a lock or on each change."""
