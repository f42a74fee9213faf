"""The possible outcomes of dialling a peer's address, as the node records them and its clients show them."""

from __future__ import annotations

from enum import Enum


class Outcome(Enum):
    """Each value is the text that follows the address in messages."""

    UNTRIED = "not tried"
    CONNECTED = "connected"
    DISCONNECTED = "the connection has ended"
    NO_ANSWER = "no answer"
    UNRESOLVED = "the name doesn't resolve"
    NEEDS_IPV4 = "IPv4, but this node listens only on IPv6"
    NEEDS_IPV6 = "IPv6, but this node listens only on IPv4"
    OTHER_SECRET = "has another cluster secret"  # noqa: S105
    OTHER_CLUSTER = "belongs to another cluster"
    OTHER_KEY = "answers with another identity key"
    NOT_IN_TICKET = "answers, but is not a node that the ticket lists"
    REFUSED = "answers, but the handshake was refused"

    @property
    def code(self) -> str:
        """The outcome's name in the HTTP API and the log."""
        return self.name.lower()

    @property
    def is_failure(self) -> bool:
        return self not in (Outcome.UNTRIED, Outcome.CONNECTED)
