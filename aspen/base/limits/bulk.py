"""Pasting records, reading formats other than zone files, and replacing an address in all zones."""

from typing import Final

# The maximum size of pasted text, and the number of records in it. A larger zone file must be imported.
PASTE_BYTES: Final = 1_048_576
PASTE_RECORDS: Final = 10_000

# The format of a file is recognized from this much of its start.
FORMAT_DETECTION_BYTES: Final = 65_536

# Unlike a zone file, a file in another format is held in memory. These limit its size and its contents.
CONVERTED_BYTES: Final = 8 * 1_048_576
CONVERTED_RECORDS: Final = 100_000

# One request replaces an address in at most this many zones, and this many RRsets in all of them together.
REPLACE_ADDRESS_ZONES: Final = 1_000
REPLACE_ADDRESS_RRSETS: Final = 10_000

# The time limit for finding the address. If it is reached, nothing is changed.
REPLACE_ADDRESS_SCAN_MS: Final = 120_000

# After changing zones for this long, the request reports the remaining zones as unchanged.
REPLACE_ADDRESS_APPLY_MS: Final = 120_000
