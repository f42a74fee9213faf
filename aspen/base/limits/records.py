"""Limits on reading and checking records, and on reverse zones and PTR records."""

from typing import Final

# One change of records offers or makes PTR changes for at most this many addresses.
PTR_OFFERS: Final = 1_000

# The search for the PTR record of an address follows at most this many CNAME and DNAME records.
PTR_REDIRECTS: Final = 8
