"""The site, the faults and the oracle of tests/faults/failover.py."""
