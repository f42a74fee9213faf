"""`aspen dig`, which sends a DNS query and understands the command line of BIND's dig."""
