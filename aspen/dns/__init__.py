"""The read side of DNS: everything needed to answer queries. `aspen.zones` handles changes to zones.

- `wire`: the binary format of names and messages, TSIG and DNS cookies.
- `text`: the presentation format of names and records.
- `zones`: the data model of a zone and its validation rules.
- `formats`: readers for zone files and other input to an import.
- `dnssec`: keys, signing, denial of existence and verification.
- `answer`: the sans-IO pipeline that turns a query into a reply.
- `cache`: reuses the pipeline's replies.
- `client`: a small client for querying other DNS servers.
- `resolvers`: queries recursive resolvers, with failover between them.

`aspen.nameserver` has the UDP and TCP servers that run the pipeline.
"""
