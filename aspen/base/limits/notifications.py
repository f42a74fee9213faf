"""Limits of notifications."""

from typing import Final

NOTIFICATION_DESTINATIONS: Final = 8
NOTIFICATION_URL_CHARS: Final = 2_048

# How often a message is sent if it stays unknown whether it has arrived.
NOTIFICATION_DOUBTFUL_ATTEMPTS: Final = 3

# The new problems that a message describes, and likewise the resolved ones. It counts the others.
NOTIFICATION_LISTED_PROBLEMS: Final = 10
NOTIFICATION_SENTENCE_CHARS: Final = 400
# The announced problems that are remembered for a destination. They must fit into one setting.
NOTIFICATION_REMEMBERED_PROBLEMS: Final = 1_000

# How long one HTTP response within a delivery may take.
NOTIFICATION_RESPONSE_MS: Final = 20_000
# How long a request may take to use Apprise, including the wait for its turn.
NOTIFICATION_REQUEST_MS: Final = 45_000
