"""Limits of notifications."""

from typing import Final

NOTIFICATION_DESTINATIONS: Final = 8
NOTIFICATION_NAME_CHARS: Final = 63
NOTIFICATION_URL_CHARS: Final = 2_048
# How often a node tries to add a destination while other clients change them.
NOTIFICATION_ADD_ATTEMPTS: Final = 8

# How often the leader gathers the problems, if there is a destination.
NOTIFICATION_POLL_MS: Final = 10_000
# How long a problem must have lasted, or have been gone, before a message says so.
NOTIFICATION_LASTING_MS: Final = 60_000
# How much longer a cluster that has never lost a member may have too few voters, because it is being set up.
NOTIFICATION_GROWTH_MS: Final = 1_800_000
# How long a change waits for later ones, so that they share a message.
NOTIFICATION_GROUP_MS: Final = 20_000
# The shortest time between two messages to a destination.
NOTIFICATION_INTERVAL_MS: Final = 60_000
# The wait after a failed delivery. It doubles up to the maximum.
NOTIFICATION_RETRY_MS: Final = 10_000
NOTIFICATION_RETRY_MAX_MS: Final = 300_000
# How often a message is sent if it stays unknown whether it has arrived.
NOTIFICATION_DOUBTFUL_ATTEMPTS: Final = 3
# How often the leader looks for URLs that are encrypted with an old cluster secret.
NOTIFICATION_REENCRYPT_MS: Final = 5_000

# The new problems that a message describes, and likewise the resolved ones. It counts the others.
NOTIFICATION_LISTED_PROBLEMS: Final = 10
NOTIFICATION_SENTENCE_CHARS: Final = 400
# The announced problems that are remembered for a destination, and how many of them keep their summary.
# Together, they must fit into one setting.
NOTIFICATION_REMEMBERED_PROBLEMS: Final = 1_000
NOTIFICATION_REMEMBERED_SUMMARIES: Final = 50

# The processes that run Apprise at once, each with about 55 MiB, and how long one may take.
NOTIFICATION_SENDERS: Final = 2
NOTIFICATION_SEND_MS: Final = 30_000
# How much of that time the delivery may take, and one HTTP response within it.
NOTIFICATION_DELIVERY_MS: Final = 25_000
NOTIFICATION_RESPONSE_MS: Final = 20_000
# How long a request may take to use Apprise, including the wait for its turn.
NOTIFICATION_REQUEST_MS: Final = 45_000
