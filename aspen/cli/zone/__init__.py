"""`aspen zone`: zones, their history, DNSSEC and TSIG keys."""
