"""The data model of zones, their validation rules, and the zone file parser. Does no I/O."""
