"""Request and outcome types shared by the handlers for transfers, dynamic updates and NOTIFY."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import structlog

from aspen.base import limits
from aspen.base.networks import packed_address
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.wire.message import EDE_NOT_AUTHORITATIVE, OPCODE_MASK, Edns, Rcode, bare_reply, extended_error
from aspen.dns.wire.tsig import TsigSigner
from aspen.dns.zones.acl import is_allowed

log = structlog.get_logger("aspen.dns.updates")

FLAGS_OFFSET: Final = 2
"""The header byte that contains QR, the opcode, AA and TC."""
_OPCODE_SHIFT: Final = 3
_RCODE_OFFSET: Final = 3
_RCODE_MASK: Final = 0x0F


def read_rcode(message: bytes) -> int:
    """Return the RCODE in a message's header, without the EDNS extension."""
    return message[_RCODE_OFFSET] & _RCODE_MASK


class Outcome(NamedTuple):
    """The result of a request: a response code and an optional Extended DNS Error (RFC 8914)."""

    rcode: Rcode
    info_code: int | None = None
    text: str = ""

    def reply(self, message: bytes, question_end: int, edns: Edns | None, flags: int = 0) -> bytes:
        """Build the reply to `message`, whose question or zone section ends at `question_end`."""
        options = b"" if self.info_code is None else extended_error(self.info_code, self.text)
        return bare_reply(message, question_end, edns, self.rcode, options, flags)


NOT_AUTHORITATIVE: Final = Outcome(Rcode.NOTAUTH, EDE_NOT_AUTHORITATIVE)


class RefusalLog:
    """A rate-limited log of refused messages. Each line reports how many similar lines were suppressed."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._logged_at: dict[str, float] = {}
        self._suppressed_counts: dict[str, int] = {}

    def record(self, event: str, **details: str) -> None:
        """Log an event. `event` must come from a small fixed set, so put client data in `details`."""
        now_s = self._now_s()
        if now_s - self._logged_at.get(event, -float("inf")) < limits.DNS_FAILURE_LOG_MS / 1_000:
            self._suppressed_counts[event] = self._suppressed_counts.get(event, 0) + 1
            return
        self._logged_at[event] = now_s
        log.info(event, unlogged=self._suppressed_counts.pop(event, 0), **details)


class DnsRequest(NamedTuple):
    """An incoming DNS message whose TSIG signature, if it had one, has been verified."""

    message: bytes
    """The message without its TSIG record."""
    client: Any
    transport: DnsTransport
    signer: TsigSigner | None

    @property
    def opcode(self) -> int:
        return (self.message[FLAGS_OFFSET] & OPCODE_MASK) >> _OPCODE_SHIFT

    @property
    def key_name(self) -> bytes:
        """The name of the TSIG key that signed the message, or empty bytes if it is unsigned."""
        return b"" if self.signer is None else self.signer.key.name

    def is_allowed(self, acl: tuple[str, ...], keys: tuple[str, ...]) -> bool:
        """Return True if the message is signed with one of `keys`, or matches an entry of `acl`."""
        return is_allowed(acl, keys, self.address, self.key_name)

    @property
    def address(self) -> bytes:
        return packed_address(self.client)

    @property
    def client_text(self) -> str:
        try:
            return f"{self.client[0]}:{self.client[1]}"
        except TypeError, IndexError:
            return "unknown"
