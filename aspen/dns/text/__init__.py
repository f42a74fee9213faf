"""Conversion between the wire format and the presentation (text) format of DNS records. Does no I/O."""
