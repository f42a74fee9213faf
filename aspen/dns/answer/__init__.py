"""Turns a DNS query into a reply (RFC 1034 §4.3.2), without doing any network I/O.

Start with `respond`, the general pipeline, which uses `lookup` to find the data. With each reply, it
says for which other queries that holds (`validity`), so that `aspen.dns.cache` can reuse it.
"""
