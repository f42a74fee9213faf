"""Turns a DNS query into a reply (RFC 1034 §4.3.2), without doing any network I/O.

Start with `respond`, the general pipeline, which uses `lookup` to find the data. `templates` is the fast path
for common UDP queries.
"""
