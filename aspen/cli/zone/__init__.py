"""`aspen zone`: manage zones, their history, DNSSEC and TSIG keys."""
