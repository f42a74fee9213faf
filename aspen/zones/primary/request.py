"""A message that `primary` answers (transfers, updates, signed messages), and how it is refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import structlog

from aspen import limits
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.wire.message import EDE_NOT_AUTHORITATIVE, OPCODE_MASK, Edns, Rcode, bare_reply, extended_error
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.networks import packed_address
from aspen.dns.wire.tsig import TsigSigner
from aspen.dns.zones.acl import stored_acl

log = structlog.get_logger("aspen.dns.updates")


class Failure(NamedTuple):
    """A response code with an extended error (RFC 8914) for clients with EDNS."""

    rcode: Rcode
    info_code: int | None = None
    text: str = ""

    def reply(self, message: bytes, question_end: int, edns: Edns | None, flags: int = 0) -> bytes:
        """To a message with such a question (or zone section)."""
        options = b"" if self.info_code is None else extended_error(self.info_code, self.text)
        return bare_reply(message, question_end, edns, self.rcode, options, flags)


NOT_OURS: Final = Failure(Rcode.NOTAUTH, EDE_NOT_AUTHORITATIVE)


class Refusals:
    """Logs refused messages: one entry of each kind in a while, with the number of those omitted."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._logged_at: dict[str, float] = {}
        self._unlogged: dict[str, int] = {}

    def note(self, kind: str, **details: str) -> None:
        """`kind` must be one of a few constants. Data from the client belongs into `details`."""
        now_s = self._now_s()
        if now_s - self._logged_at.get(kind, -float("inf")) < limits.DNS_FAILURE_LOG_MS / 1_000:
            self._unlogged[kind] = self._unlogged.get(kind, 0) + 1
            return
        self._logged_at[kind] = now_s
        log.info(kind, unlogged=self._unlogged.pop(kind, 0), **details)


class DnsRequest(NamedTuple):
    """A message, verified if it was signed."""

    message: bytes
    """Without its TSIG record."""
    client: Any
    transport: DnsTransport
    signer: TsigSigner | None

    @property
    def opcode(self) -> int:
        return (self.message[2] & OPCODE_MASK) >> 3

    def allowed(self, acl: tuple[str, ...], keys: tuple[str, ...]) -> bool:
        """Whether the message is signed with one of `keys`, or matches an entry of `acl`."""
        signed_with = None if self.signer is None else name_to_text(self.signer.key.name)
        if any(signed_with == key.lower().rstrip(".") + "." for key in keys):
            return True
        return stored_acl(acl).allows(packed_address(self.client), signed_with)

    @property
    def client_text(self) -> str:
        try:
            return f"{self.client[0]}:{self.client[1]}"
        except (TypeError, IndexError):
            return "unknown"
