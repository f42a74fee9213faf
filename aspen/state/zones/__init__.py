"""Zones in the replicated state: their commands, storage format and readers.

A zone's records are stored as a *content*, a set of records under a numeric ID. A signed zone has further
contents for its DNSSEC records. An import fills a new content, called a *stage* while it is incomplete, and
then switches the zone to it.

The `reason` text in a command's result isn't stored, so it may be reworded. The other fields of a result must
stay the same across versions.
"""
