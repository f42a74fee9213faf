"""The site and the faults of tests/faults/failover.py."""
