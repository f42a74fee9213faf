"""Pasting records, reading formats other than zone files, and replacing an address in all zones."""

from typing import Final

# The maximum size of pasted text, and the number of records in it. A larger zone file must be imported.
PASTE_BYTES: Final = 1_048_576
PASTE_RECORDS: Final = 10_000

# The format of a file is recognized from this much of its start.
FORMAT_DETECTION_BYTES: Final = 65_536

# The header of a table must be among this many first lines, and be no longer than this.
TABLE_HEADER_LINES: Final = 30
TABLE_HEADER_BYTES: Final = 2_048

# Unlike a zone file, a file in another format is held in memory. These limit its size and its contents.
CONVERTED_BYTES: Final = 8 * 1_048_576
CONVERTED_RECORDS: Final = 100_000
CONVERTED_JSON_VALUES: Final = 500_000

# A warning about such a file lists this many of the names that it applies to, and only counts the rest.
CONVERTED_WARNING_NAMES: Final = 10

# One request replaces an address in at most this many zones, and this many RRsets in all of them together.
REPLACE_ADDRESS_ZONES: Final = 1_000
REPLACE_ADDRESS_RRSETS: Final = 10_000

# The report lists this many records that mention the address but aren't changed.
REPLACE_ADDRESS_MENTIONS: Final = 100

# The time limit for finding the address. If it is reached, nothing is changed.
REPLACE_ADDRESS_SCAN_MS: Final = 120_000

# After changing zones for this long, the request reports the remaining zones as unchanged.
REPLACE_ADDRESS_APPLY_MS: Final = 120_000

# A client must wait this long for both steps.
REPLACE_ADDRESS_MS: Final = REPLACE_ADDRESS_SCAN_MS + REPLACE_ADDRESS_APPLY_MS
