"""The DNS wire format: names, records, messages, TSIG and cookies. This package does no I/O."""
