"""The HTTP client and the command line."""

from typing import Final

CLIENT_CONNECT_MS: Final = 3_000
CLIENT_REQUEST_MS: Final = 10_000
CLIENT_SILENCE_MS: Final = 30_000  # without data; then a stream counts as broken
CLIENT_WATCH_SILENCE_MS: Final = 20_000  # … and a watch, if other nodes are known
CLIENT_RETRY_MIN_MS: Final = 20  # before the next node is asked; doubles
CLIENT_RETRY_MAX_MS: Final = 1_000
CLIENT_IMPORT_BYTES: Final = 65_536  # part of a master file, sent at a time
CLIENT_PROGRESS_MS: Final = 200  # between two displays of the progress
CLIENT_RESPONSE_BYTES: Final = 64 * 1_048_576
TABLE_SLICE_ROWS: Final = 1_000  # written at a time by the command line
DEV_PORTS_MS: Final = 5_000  # for the ports of an earlier run to become free
DEV_READY_MS: Final = 30_000  # for all nodes to become ready
DEV_LINE_BYTES: Final = 1_048_576  # a longer line of a node's log is cut
DOCTOR_ASK_MS: Final = 5_000  # for one external service to answer
