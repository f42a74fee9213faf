"""Limits on reading and checking records, and on reverse zones and PTR records."""

from typing import Final

# One request to `/v1/parse` has at most this many records, and this many names that aren't saved yet.
PARSE_RECORDS: Final = 100

# The maximum length of the name, the type and the data of each of those records.
PARSE_NAME_CHARS: Final = 1_024
PARSE_DATA_CHARS: Final = 262_144

# One change of records offers or makes PTR changes for at most this many addresses.
PTR_OFFERS: Final = 1_000

# The search for the PTR record of an address follows at most this many CNAME and DNAME records.
PTR_REDIRECTS: Final = 8

# A search by network lists at most this many reverse zones.
REVERSE_ZONES_LISTED: Final = 1_000

# A zone check finds CNAME loops of up to this many names.
ZONE_CHECK_CNAMES: Final = 16
